//! Configures wireguard-go through its control socket.
//!
//! A request or response is lines of `key=value`, and an empty line at the end. A `public_key` line selects
//! the peer that the following lines describe.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    time::Duration,
};

use overlay::{
    names::WIREGUARD,
    wireguard::{ObservedWireguard, WireguardStep},
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// A peer takes about 350 bytes.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

fn connect() -> io::Result<UnixStream> {
    UnixStream::connect(format!("/run/wireguard/{WIREGUARD}.sock"))
}

pub(super) fn is_listening() -> bool {
    connect().is_ok()
}

pub(super) fn observe() -> io::Result<ObservedWireguard> {
    exchange("get=1\n\n")
}

pub(super) fn apply(steps: &[WireguardStep]) -> io::Result<()> {
    for step in steps {
        exchange(&format!("set=1\n{}\n\n", encode_step(*step)))?;
    }
    Ok(())
}

fn encode_step(step: WireguardStep) -> String {
    match step {
        WireguardStep::SetPrivateKey(key) => format!("private_key={}", String::from(key)),
        WireguardStep::SetPort(port) => format!("listen_port={port}"),
        WireguardStep::RemovePeer(key) => format!("public_key={}\nremove=true", String::from(key)),
        WireguardStep::SetEndpoint(key, endpoint) => format!("public_key={}\nendpoint={endpoint}", String::from(key)),
        WireguardStep::SetKeepalive(key, seconds) => format!(
            "public_key={}\npersistent_keepalive_interval={seconds}",
            String::from(key)
        ),
        WireguardStep::SetAddress(key, address) => {
            format!(
                "public_key={}\nreplace_allowed_ips=true\nallowed_ip={address}/32",
                String::from(key)
            )
        }
    }
}

fn exchange(request: &str) -> io::Result<ObservedWireguard> {
    let mut stream = connect()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    read_answer(BufReader::new(stream.take(MAX_RESPONSE_BYTES)))
}

/// Parses a response up to its line `errno`. An error quotes nothing, since the response holds the private
/// key.
pub fn read_answer(answer: impl BufRead) -> io::Result<ObservedWireguard> {
    fn parse<T: std::str::FromStr>(value: &str) -> io::Result<T> {
        value.parse().map_err(|_| io::ErrorKind::InvalidData.into())
    }

    let mut observed = ObservedWireguard::default();
    let mut current_peer = None;
    for line in answer.lines() {
        let line = line?;
        let (name, value) = line.split_once('=').ok_or(io::ErrorKind::InvalidData)?;
        let peer = current_peer.map(|key| observed.peers.entry(key).or_default());
        match (name, peer) {
            ("errno", _) if value == "0" => return Ok(observed),
            ("errno", _) => return Err(io::Error::from_raw_os_error(parse::<i32>(value)?.saturating_abs())),
            ("private_key", _) => observed.private_key = parse(value)?,
            ("listen_port", _) => observed.port = parse(value)?,
            ("public_key", _) => current_peer = Some(parse(value)?),
            ("endpoint", Some(peer)) => peer.endpoint = value.parse().ok(),
            ("persistent_keepalive_interval", Some(peer)) => peer.keepalive = parse(value)?,
            ("allowed_ip", Some(peer)) => peer.allowed.push(parse(value)?),
            ("last_handshake_time_sec", Some(peer)) => peer.last_handshake = parse(value)?,
            _ => {}
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

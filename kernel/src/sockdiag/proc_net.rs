//! Reads TCP and UDP sockets from `/proc/net`, for kernels without sock_diag. Raspberry Pi OS lacks `udp_diag`.
//! Also counts them, which is much cheaper than listing them.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};

use model::Proto;

/// One socket.
pub(super) struct Row {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    pub(super) inode: u32,
}

/// The sockets of the calling thread's namespace. `states` has a bit for each wanted state.
pub(super) fn list(proto: Proto, states: u32) -> io::Result<Vec<Row>> {
    let v4 = fs::read_to_string(format!("/proc/thread-self/net/{proto}"))?;
    let v6 = match fs::read_to_string(format!("/proc/thread-self/net/{proto}6")) {
        // The kernel has no IPv6.
        Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
        other => other?,
    };
    Ok(v4
        .lines()
        .chain(v6.lines())
        .filter_map(|line| parse_row(line, states))
        .collect())
}

/// Parses a line of the table. Returns `None` for its heading, and for a socket that is not in `states`.
fn parse_row(line: &str, states: u32) -> Option<Row> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [
        _slot,
        local,
        remote,
        state,
        _queues,
        _timer,
        _retransmits,
        _uid,
        _timeout,
        inode,
        ..,
    ] = words[..]
    else {
        return None;
    };

    let state = u32::from_str_radix(state, 16).ok()?;
    if states & 1u32.checked_shl(state)? == 0 {
        return None;
    }
    Some(Row {
        local: parse_address(local)?,
        remote: parse_address(remote)?,
        inode: inode.parse().ok()?,
    })
}

/// The number of IPv6 sockets of `proto` that are in use in the calling thread's namespace, if the kernel tells it.
pub(super) fn count_ipv6(proto: Proto) -> Option<u32> {
    let counts = fs::read_to_string("/proc/thread-self/net/sockstat6").ok()?;
    let prefix = format!("{}6: inuse ", proto.to_string().to_uppercase());
    let rest = counts.lines().find_map(|line| line.strip_prefix(&prefix))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Parses `ADDRESS:PORT` in hex. The kernel prints each four bytes of the address as a number in host byte
/// order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match bytes.len() {
        4 => IpAddr::from(*bytes.first_chunk::<4>()?),
        _ => IpAddr::from(*bytes.first_chunk::<16>()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

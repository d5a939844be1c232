//! One connection or datagram to `lab-tool serve`, and its result.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

use lab::traffic::parse_answer;
use nix::sys::socket::SockProtocol;

use crate::answer::plain;

/// How a try is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Datagram,
    /// TCP, closed by the client.
    Connection,
    /// TCP, closed by the server.
    Bye,
    /// SCTP, closed by the client.
    Sctp,
}

pub(crate) struct Try {
    /// Milliseconds since 1970.
    pub(crate) started: u64,
    pub(crate) ended: Instant,
    pub(crate) result: Result<Answer, String>,
}

pub(crate) struct Answer {
    pub(crate) who: String,
    pub(crate) seen_as: IpAddr,
    pub(crate) own: IpAddr,
}

pub(crate) fn attempt(to: &str, way: Way, from: Option<u16>, number: u64, timeout: Duration) -> Try {
    let started = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, millis);
    let result = lookup(to).and_then(|to| match way {
        Way::Datagram => datagram(to, from, number, timeout),
        Way::Connection => connection(to, from, false, timeout),
        Way::Bye => connection(to, from, true, timeout),
        Way::Sctp => association(to, from, timeout),
    });
    Try {
        started,
        ended: Instant::now(),
        result,
    }
}

fn lookup(to: &str) -> Result<SocketAddr, String> {
    to.to_socket_addrs()
        .ok()
        .and_then(|mut found| found.next())
        .ok_or_else(|| "name not found".to_owned())
}

fn connection(to: SocketAddr, from: Option<u16>, bye: bool, timeout: Duration) -> Result<Answer, String> {
    let stream = match from {
        None => TcpStream::connect_timeout(&to, timeout),
        Some(_) => crate::ports::connect(to, SockProtocol::Tcp, from, timeout),
    };
    let stream = stream.map_err(kind)?;
    let own = stream.local_addr().map_err(kind)?;
    ask(&stream, own, bye, timeout)
}

fn association(to: SocketAddr, from: Option<u16>, timeout: Duration) -> Result<Answer, String> {
    let stream = crate::ports::connect(to, SockProtocol::Sctp, from, timeout).map_err(kind)?;
    // An SCTP socket binds all local addresses. The kernel picks the same source as for UDP.
    let own = towards(to, None).and_then(|s| s.local_addr()).map_err(kind)?;
    ask(&stream, own, false, timeout)
}

fn ask(mut stream: &TcpStream, own: SocketAddr, bye: bool, timeout: Duration) -> Result<Answer, String> {
    stream.set_read_timeout(Some(timeout)).map_err(kind)?;
    let own = plain(own.ip());
    let request: &[u8] = if bye { b"BYE\n" } else { b"WHO\n" };
    stream.write_all(request).map_err(kind)?;
    let mut line = String::new();
    let mut from = BufReader::new(stream);
    from.read_line(&mut line).map_err(kind)?;
    if bye && from.read_line(&mut String::new()).map_err(kind)? != 0 {
        return Err("more than one answer".to_owned());
    }
    answer(&line, own)
}

fn towards(to: SocketAddr, from: Option<u16>) -> std::io::Result<UdpSocket> {
    let any = crate::ports::any(to, from);
    let socket = UdpSocket::bind(any)?;
    socket.connect(to)?;
    Ok(socket)
}

fn datagram(to: SocketAddr, from: Option<u16>, number: u64, timeout: Duration) -> Result<Answer, String> {
    let socket = towards(to, from).map_err(kind)?;
    socket.set_read_timeout(Some(timeout)).map_err(kind)?;
    let own = plain(socket.local_addr().map_err(kind)?.ip());
    socket.send(number.to_string().as_bytes()).map_err(kind)?;
    let mut buffer = [0; 2048];
    let n = socket.recv(&mut buffer).map_err(kind)?;
    let text = String::from_utf8_lossy(buffer.get(..n).unwrap_or_default()).into_owned();
    answer_to(number, &text, own)
}

/// Parses the answer to a datagram, which echoes its payload.
pub(crate) fn answer_to(number: u64, text: &str, own: IpAddr) -> Result<Answer, String> {
    if text.split_ascii_whitespace().nth(2) != Some(number.to_string().as_str()) {
        return Err("wrong answer".to_owned());
    }
    answer(text, own)
}

pub(crate) fn answer(line: &str, own: IpAddr) -> Result<Answer, String> {
    if line.is_empty() {
        return Err("closed without an answer".to_owned());
    }
    let (who, seen_as) = parse_answer(line).ok_or_else(|| "wrong answer".to_owned())?;
    Ok(Answer { who, seen_as, own })
}

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
pub(crate) fn kind(error: std::io::Error) -> String {
    use std::io::ErrorKind;
    match error.kind() {
        // A connect that takes too long, and a read that does, are the same to a person.
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "timed out".to_owned(),
        ErrorKind::ConnectionRefused => "refused".to_owned(),
        ErrorKind::ConnectionReset => "reset".to_owned(),
        // A firewall's reject gives the first kind over IPv4 and the last over IPv6.
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::PermissionDenied => {
            "unreachable".to_owned()
        }
        _ => error.to_string(),
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

//! Resolves the managers' addresses, and probes them concurrently.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::{Stream, StreamExt, stream};
use model::{ApiError, Code};
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};

/// How long an address has to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Addresses tried at once.
const MAX_CONCURRENT: usize = 64;

/// Resolves each `host[:port]`, with `port` as the default. A name that fails is an error only if nothing resolves.
pub(crate) async fn resolve(hosts: &[String], port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let mut addresses = Vec::new();
    let mut failure = None;
    for text in hosts {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            addresses.push(addr);
        } else if let Ok(ip) = text.parse::<IpAddr>() {
            addresses.push(SocketAddr::new(ip, port));
        } else {
            let name = if text.contains(':') {
                text.clone()
            } else {
                format!("{text}:{port}")
            };
            match lookup_host(&name).await {
                Ok(found) => addresses.extend(found),
                Err(e) => failure = Some(format!("{text:?} is neither an address nor a name that resolves: {e}")),
            }
        }
    }

    match failure {
        Some(why) if addresses.is_empty() => Err(ApiError::new(
            Code::Invalid,
            why,
            "netctl cluster join TOKEN 192.0.2.1:2377",
        )),
        _ => Ok(addresses),
    }
}

/// Tries a TCP connection to each address, and yields the results in order of completion.
pub(crate) fn probe(addresses: Vec<SocketAddr>) -> impl Stream<Item = (SocketAddr, io::Result<()>)> + Unpin {
    let connect = |addr: SocketAddr| async move {
        let reached = match timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
            Ok(connected) => connected.map(drop),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()),
            )),
        };
        (addr, reached)
    };
    Box::pin(stream::iter(addresses).map(connect).buffer_unordered(MAX_CONCURRENT))
}

/// The error for when no manager admitted this node. Lists the first few reasons.
pub(crate) fn not_admitted_error(failures: &[String]) -> ApiError {
    const SHOWN: usize = 5;
    let mut lines: Vec<&str> = failures.iter().take(SHOWN).map(String::as_str).collect();
    let more = format!("and {} more", failures.len().saturating_sub(SHOWN));
    if failures.len() > SHOWN {
        lines.push(&more);
    }

    ApiError::new(
        Code::Unavailable,
        format!(
            "none of {} addresses let this node in:\n{}",
            failures.len(),
            lines.join("\n")
        ),
        "take both from a manager: netctl cluster token worker",
    )
}

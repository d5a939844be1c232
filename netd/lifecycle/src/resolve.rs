//! Resolves the managers' addresses, and probes them concurrently.

use std::{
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

/// `host[:port]`, a name or an address, as socket addresses.
pub(crate) async fn resolve(named: &[String], port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let mut out = Vec::new();
    let mut failure = None;
    for text in named {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            out.push(addr);
        } else if let Ok(ip) = text.parse::<IpAddr>() {
            out.push(SocketAddr::new(ip, port));
        } else {
            let name = if text.contains(':') {
                text.clone()
            } else {
                format!("{text}:{port}")
            };
            match lookup_host(&name).await {
                Ok(found) => out.extend(found),
                Err(e) => failure = Some(format!("{text:?} is neither an address nor a name that resolves: {e}")),
            }
        }
    }
    match failure {
        Some(why) if out.is_empty() => Err(ApiError::new(
            Code::Invalid,
            why,
            "netctl cluster join TOKEN 192.0.2.1:2377",
        )),
        _ => Ok(out),
    }
}

/// Yields each address with its probe result, in order of completion.
pub(crate) fn probe(all: Vec<SocketAddr>) -> impl Stream<Item = (SocketAddr, Result<(), String>)> + Unpin {
    let connect = |addr: SocketAddr| async move {
        let reached = match timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(e)) => Err(e.to_string()),
            Err(_) => Err(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs())),
        };
        (addr, reached)
    };
    Box::pin(stream::iter(all).map(connect).buffer_unordered(MAX_CONCURRENT))
}

/// The error for when no manager admitted this node. Lists the first few reasons.
pub(crate) fn not_admitted_error(why: &[String]) -> ApiError {
    const SHOWN: usize = 5;
    let mut lines: Vec<&str> = why.iter().take(SHOWN).map(String::as_str).collect();
    let more = format!("and {} more", why.len().saturating_sub(SHOWN));
    if why.len() > SHOWN {
        lines.push(&more);
    }
    ApiError::new(
        Code::Unavailable,
        format!(
            "none of {} addresses let this node in:\n{}",
            why.len(),
            lines.join("\n")
        ),
        "take both from a manager: netctl cluster token worker",
    )
}

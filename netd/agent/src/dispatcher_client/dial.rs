//! Opens a TLS connection to a manager.
//!
//! A certificate outlives its node's demotion or removal. So the peer is also checked against the *intent*,
//! this node's copy of the cluster state.

use std::{
    io::{Error, ErrorKind, Result},
    net::SocketAddr,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use model::intent::{Intent, Role};
use netd_identity::{PeerId, Tls, admit_manager, admit_node};
use netd_rpc::HANDSHAKE_TIMEOUT;
use nix::sys::socket::{setsockopt, sockopt::TcpUserTimeout};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

/// Head start of each address over the next, so that a silent manager delays the others by no more than this.
const STAGGER: Duration = Duration::from_millis(200);

pub(super) struct ManagerStream {
    pub(super) stream: tokio_rustls::client::TlsStream<TcpStream>,
    pub(super) addr: SocketAddr,
    pub(super) peer: PeerId,
}

/// Dials the addresses concurrently. Returns the first manager that answers, or the last error.
pub(super) async fn dial_any(
    tls: &Tls,
    intent: &Intent,
    addresses: Vec<SocketAddr>,
    trust_roles: bool,
) -> Result<ManagerStream> {
    let mut attempts: FuturesUnordered<_> = (0u32..)
        .zip(addresses)
        .map(|(i, addr)| async move {
            sleep(STAGGER * i).await;
            (addr, dial_one(tls, intent, addr, trust_roles).await)
        })
        .collect();

    let mut last_error = Error::new(ErrorKind::NotFound, "no manager's address is known");
    while let Some((addr, result)) = attempts.next().await {
        match result {
            Ok(stream) => return Ok(stream),
            Err(e) => last_error = Error::new(e.kind(), format!("{addr}: {e}")),
        }
    }
    Err(last_error)
}

/// The kernel closes a stream whose bytes go unacknowledged for so long, however rare `dispatcher-heartbeat` is.
const TCP_USER_TIMEOUT_MS: u32 = 15_000;

/// Connects to the manager at `addr`.
///
/// With `trust_roles`, the peer must be a manager in `intent` as well as in its certificate.
pub(super) async fn dial_one(tls: &Tls, intent: &Intent, addr: SocketAddr, trust_roles: bool) -> Result<ManagerStream> {
    let attempt = async {
        let tcp = TcpStream::connect(addr).await?;
        tcp.set_nodelay(true)?;
        setsockopt(&tcp, TcpUserTimeout, &TCP_USER_TIMEOUT_MS)?;
        let (stream, peer) = tls.connect(tcp).await?;
        if peer.role != Role::Manager {
            return Err(Error::other(format!("node {} is not a manager", peer.node)));
        }

        // The intent may be old. Ids only grow, so a higher id has joined since, and a missing lower one was removed.
        let newest = intent.nodes.keys().next_back();
        if newest.is_some_and(|newest| peer.node <= *newest) {
            let admit = if trust_roles { admit_manager } else { admit_node };
            admit(intent, &peer).map_err(Error::other)?;
        }
        Ok(ManagerStream { stream, addr, peer })
    };

    timeout(HANDSHAKE_TIMEOUT, attempt)
        .await
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "no answer")))
}

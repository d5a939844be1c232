//! Tests whether a remote task still reacts, without sending it a byte.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use cluster::verdict::{Knock, KnockTarget};
use futures_util::future::join_all;
use kernel::netns::{self, Netns};
use model::{EndpointId, Vni};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    task::spawn_blocking,
    time::timeout,
};

use crate::endpoints::LocalEndpoints;

/// Leaves out the tasks that no local endpoint can reach.
pub(super) async fn at_all(
    endpoints: Arc<LocalEndpoints>,
    targets: Vec<KnockTarget>,
    limit: Duration,
) -> BTreeMap<EndpointId, Knock> {
    if targets.is_empty() {
        return BTreeMap::new();
    }
    let sockets = spawn_blocking(move || {
        Vec::from_iter(
            targets
                .into_iter()
                .filter_map(|target| Some((socket_on(&endpoints, target.vni)?, target))),
        )
    });
    let knocks = sockets
        .await
        .unwrap_or_default()
        .into_iter()
        .map(|(socket, target)| async move {
            (
                target.task,
                timeout(limit, knock(socket, target.address))
                    .await
                    .unwrap_or(Knock::Unanswered),
            )
        });
    join_all(knocks).await.into_iter().collect()
}

/// The host itself has no address on an overlay network.
fn socket_on(endpoints: &LocalEndpoints, vni: Vni) -> Option<TcpSocket> {
    let path = endpoints
        .table()
        .all()
        .values()
        .find(|e| e.vni == vni && e.attached)?
        .netns
        .clone();
    netns::run_in(&Netns::open(&path).ok()?, TcpSocket::new_v4).ok()?.ok()
}

async fn knock(socket: TcpSocket, address: SocketAddr) -> Knock {
    match socket.connect(address).await {
        Ok(mut stream) => {
            // An error is a reset, which also needs a process that closes its socket.
            let _ = stream.shutdown().await;
            let _ = stream.read(&mut [0; 1024]).await;
            Knock::Answered
        }
        Err(e) if e.kind() == ErrorKind::ConnectionRefused => Knock::Refused,
        Err(_) => Knock::Unanswered,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_handshake_alone_is_no_answer() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut knocking = Box::pin(knock(TcpSocket::new_v4().unwrap(), listener.local_addr().unwrap()));
        assert!(timeout(Duration::from_millis(100), &mut knocking).await.is_err());
        drop(listener.accept().await.unwrap());
        assert_eq!(knocking.await, Knock::Answered);
    }
}

//! Learns the revisions of the surviving nodes before a backup is restored.
//!
//! Nodes ignore a configuration with a lower revision than their own, so the restored log must begin above all of them.
//! They keep dialling the managers' addresses, and name their revision in the first message.

use std::{collections::BTreeSet, io, time::Duration};

use model::NodeId;
use netd_identity::{PeerId, Tls};
use netd_rpc::{
    frame,
    message::{ToManager, ToNode},
};
use tokio::{net::TcpListener, task::JoinSet, time::timeout};

/// A node without a manager dials every 5 s at the latest.
const LISTEN_TIMEOUT: Duration = Duration::from_millis(5500);
const MAX_HELLO_BYTES: usize = 4 << 10;
const MAX_HANDSHAKES: usize = 256;

/// Returns the highest revision that a node reports, or 0 if none dials. Listens until each of `expected` has dialled,
/// for at most [`LISTEN_TIMEOUT`].
pub(crate) async fn highest_revision(listener: TcpListener, tls: &Tls, mut expected: BTreeSet<NodeId>) -> u64 {
    let mut highest = 0;
    let mut greetings = JoinSet::new();
    let listen = async {
        while !expected.is_empty() {
            tokio::select! {
                Ok((tcp, _)) = listener.accept(), if greetings.len() < MAX_HANDSHAKES => {
                    let accepted = tls.acceptor().accept(tcp);
                    greetings.spawn(async {
                        let mut stream = accepted.await?;
                        let peer = PeerId::of(stream.get_ref().1).map_err(io::Error::other)?;
                        let hello: ToManager = frame::read(&mut stream, MAX_HELLO_BYTES).await?;
                        // A node that has got any message dials again soon, and so finds the restored manager early.
                        frame::write(&mut stream, &ToNode::Ping).await?;
                        io::Result::Ok((peer.node, hello))
                    });
                }
                Some(greeting) = greetings.join_next() => {
                    if let Ok(Ok((node, ToManager::Hello { revision, .. }))) = greeting {
                        highest = revision.max(highest);
                        expected.remove(&node);
                    }
                }
                else => break,
            }
        }
    };

    let _ = timeout(LISTEN_TIMEOUT, listen).await;
    highest
}

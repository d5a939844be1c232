//! Asks the surviving nodes for their revisions before a restore. They would ignore a log that begins below those.

use std::{collections::BTreeSet, io, time::Duration};

use model::NodeId;
use netd_identity::{PeerId, Tls};
use netd_rpc::{
    frame,
    message::{ToManager, ToNode},
};
use tokio::{net::TcpListener, task::JoinSet, time::timeout};

/// A node without a manager dials every 5 s at the latest.
const LISTENING: Duration = Duration::from_millis(5500);
/// In bytes.
const MAX_HELLO: usize = 4 << 10;
const MAX_HANDSHAKES: usize = 256;

/// Listens until each of `expected` has dialled, or the time is over. Returns 0 if nobody has.
pub(crate) async fn highest_revision(listener: TcpListener, tls: &Tls, mut expected: BTreeSet<NodeId>) -> u64 {
    let (mut highest, mut greetings) = (0, JoinSet::new());
    let listen = async {
        while !expected.is_empty() {
            tokio::select! {
                Ok((tcp, _)) = listener.accept(), if greetings.len() < MAX_HANDSHAKES => {
                    let accepted = tls.acceptor().accept(tcp);
                    greetings.spawn(async {
                        let mut stream = accepted.await?;
                        let peer = PeerId::of(stream.get_ref().1).map_err(io::Error::other)?;
                        let hello: ToManager = frame::read(&mut stream, MAX_HELLO).await?;
                        // After any message, a node dials again soon.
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
    let _ = timeout(LISTENING, listen).await;
    highest
}

//! Opens a stream's next hop: to its node, or from a worker to a manager.

use std::{fmt::Display, time::Duration};

use cluster::{
    nat,
    view::{forwards, node_row},
};
use model::{ApiError, Code, NodeId, api::NodeHealth, intent::Role};
use netd_identity::{PeerId, admit_manager, admit_node};
use netd_lifecycle::ClusterMember;
use netd_rpc::{
    HANDSHAKE, frame,
    node_stream::{LocalSocket, MAX_OPENING, StreamAnswer},
};
use tokio::time::timeout;

use super::{Duplex, StreamRequest};

/// Covers a manager's read of the log and its own dial.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
/// Calls diagnose the network, so they must pass a path that drops large packets. Every path carries this (RFC 9293 3.7.1).
const CALL_MSS: u32 = 536;

type Hop = (Box<dyn Duplex>, PeerId);

pub(super) async fn dial(c: &ClusterMember, request: &StreamRequest) -> Result<Hop, ApiError> {
    let mut first_error = None;
    for node in next_hops(c, request.to) {
        match connect(c, node, request).await {
            Ok(hop) => return send_request(c, hop, request).await,
            Err(e) => first_error = first_error.or(Some(e)),
        }
    }
    Err(first_error.unwrap_or_else(|| unreachable(c, request.to, "this worker knows no manager")))
}

/// The best first. Followers come before the leader, which has more to do.
fn next_hops(c: &ClusterMember, to: NodeId) -> Vec<NodeId> {
    let (intent, facts) = (c.intent(), c.facts());
    let managers = intent.nodes.iter().filter(|(_, node)| node.role == Role::Manager);
    let mut managers: Vec<NodeId> = managers.map(|(id, _)| *id).collect();
    if managers.contains(&c.me) || managers.contains(&to) {
        return vec![to];
    }
    let leader = c.leader();
    managers.sort_by_key(|id| {
        (
            facts.health.get(id) != Some(&NodeHealth::Ready),
            facts.unreached.contains(id),
            Some(*id) == leader,
        )
    });
    managers
}

async fn connect(c: &ClusterMember, node: NodeId, request: &StreamRequest) -> Result<Hop, ApiError> {
    let facts = c.facts();
    let row = node_row(&facts, node).filter(|_| forwards(&facts, node));
    let addr = row.ok_or_else(|| unreachable(c, node, "it is down"))?.gossip;
    let addr = c.gossip.way_to(node, addr);
    let way = nat::tunnel_peer(addr).map_or_else(|| addr.to_string(), |_| "its address inside WireGuard".to_owned());
    let mss = matches!(request.socket, LocalSocket::Api(_)).then_some(CALL_MSS);
    let dialled = timeout(HANDSHAKE, c.gossip.dial_stream(addr, mss)).await;
    let (io, peer) = dialled
        .unwrap_or_else(|e| Err(e.into()))
        .map_err(|e| unreachable(c, node, format!("{way}: {e}")))?;
    if peer.node != node {
        return Err(unreachable(c, node, format!("node {} answers at {way}", peer.node)));
    }
    let admit = if node == request.to { admit_node } else { admit_manager };
    admit(&c.intent(), &peer)?;
    Ok((Box::new(io), peer))
}

async fn send_request(c: &ClusterMember, (mut io, peer): Hop, request: &StreamRequest) -> Result<Hop, ApiError> {
    let exchange = async {
        frame::write(&mut io, request).await?;
        frame::read::<StreamAnswer>(&mut io, MAX_OPENING).await
    };
    let answer = timeout(ANSWER_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|e| Err(e.into()));
    answer.map_err(|e| unreachable(c, peer.node, e))??;
    Ok((io, peer))
}

fn unreachable(c: &ClusterMember, id: NodeId, why: impl Display) -> ApiError {
    let name = match c.intent().nodes.get(&id) {
        Some(node) if node.role == Role::Manager => format!("the manager {}", node.hostname),
        Some(node) => node.hostname.clone(),
        None => format!("node {id}"),
    };
    ApiError::new(
        Code::Unavailable,
        format!("{} cannot reach {name}: {why}", c.hostname),
        "netctl node ls",
    )
}

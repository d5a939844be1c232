//! Opens the next hop of a stream to another node, over mutual TLS.
//!
//! If either end is a manager, the hop leads straight to the destination. Workers accept no streams from each
//! other, so a worker dials a manager, which opens the second hop.

use std::{fmt::Display, io, time::Duration};

use model::{
    ApiError, Code, NodeId,
    api::NodeHealth,
    intent::Role,
    reasons::{ErrorReason, UNREACHABLE_MANAGER},
};
use netd_gossip::{
    facts::{is_forwarding, node_row},
    nat,
};
use netd_identity::{PeerId, admit_manager, admit_node, is_clock_skew};
use netd_lifecycle::ClusterMember;
use netd_rpc::{
    HANDSHAKE_TIMEOUT, frame,
    node_stream::{LocalSocket, MAX_OPENING, StreamAnswer},
};
use tokio::time::timeout;

use super::{Duplex, StreamRequest};

/// How long the next node may take to accept a stream. A relaying manager first reads the log and dials on.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(12);
/// The TCP segment size of API calls. They are used to diagnose the network, so they must pass a path that drops
/// large packets. Every path carries this size (RFC 9293 3.7.1).
const CALL_MSS: u32 = 536;

/// A connection, and the identity in the certificate of its other end.
type Hop = (Box<dyn Duplex>, PeerId);

/// Sends `request` to the first candidate that can be connected. If there is none, returns the first error.
pub(super) async fn open_next_hop(member: &ClusterMember, request: &StreamRequest) -> Result<Hop, ApiError> {
    let mut first_error = None;
    for node in next_hops(member, request.to) {
        match connect(member, node, request).await {
            Ok(hop) => return send_request(member, hop, request).await,
            Err(e) => first_error = first_error.or(Some(e)),
        }
    }
    Err(first_error.unwrap_or_else(|| unreachable_error(member, request.to, "this worker knows no manager")))
}

/// Returns the candidates for the next hop towards `to`, the best first. Among healthy managers, followers come
/// before the leader, which has more to do.
fn next_hops(member: &ClusterMember, to: NodeId) -> Vec<NodeId> {
    let intent = member.intent();
    let facts = member.facts();
    let managers = intent.nodes.iter().filter(|(_, node)| node.role == Role::Manager);
    let mut managers: Vec<NodeId> = managers.map(|(id, _)| *id).collect();
    if managers.contains(&member.me) || managers.contains(&to) {
        return vec![to];
    }

    let leader = member.leader();
    managers.sort_by_key(|id| {
        let is_unhealthy = facts.health.get(id) != Some(&NodeHealth::Ready);
        let is_unreached = facts.unreached.contains(id);
        let is_leader = Some(*id) == leader;
        (is_unhealthy, is_unreached, is_leader)
    });
    managers
}

/// Connects to `node`, and checks its certificate against the cluster's members.
async fn connect(member: &ClusterMember, node: NodeId, request: &StreamRequest) -> Result<Hop, ApiError> {
    let facts = member.facts();
    let addr = match node_row(&facts, node) {
        Some(row) if is_forwarding(&facts, node) => member.gossip.dial_address(node, row.gossip),
        _ => return Err(unreachable_error(member, node, "it is down")),
    };
    let shown_addr = match nat::tunnel_peer(addr) {
        Some(_) => "its address inside WireGuard".to_owned(),
        None => addr.to_string(),
    };

    let mss = matches!(request.socket, LocalSocket::Api(_)).then_some(CALL_MSS);
    let dialled = timeout(HANDSHAKE_TIMEOUT, member.gossip.dial_stream(addr, mss)).await;
    let (io, peer) = dialled.unwrap_or_else(|e| Err(e.into())).map_err(|e| {
        unreachable_error(member, node, format!("{shown_addr}: {e}")).because(classify_failure(&e).as_str())
    })?;
    if peer.node != node {
        return Err(unreachable_error(
            member,
            node,
            format!("node {} answers at {shown_addr}", peer.node),
        ));
    }
    // Only a manager may relay a stream.
    let admit = if node == request.to { admit_node } else { admit_manager };
    admit(&member.intent(), &peer)?;
    Ok((Box::new(io), peer))
}

/// Sends the stream's opening message, and waits until the other node accepts or refuses it.
async fn send_request(member: &ClusterMember, (mut io, peer): Hop, request: &StreamRequest) -> Result<Hop, ApiError> {
    let exchange = async {
        frame::write(&mut io, request).await?;
        frame::read::<StreamAnswer>(&mut io, MAX_OPENING).await
    };
    let response = timeout(ACCEPT_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|e| Err(e.into()));
    response.map_err(|e| unreachable_error(member, peer.node, &e).because(classify_failure(&e).as_str()))??;
    Ok((io, peer))
}

fn classify_failure(error: &io::Error) -> ErrorReason {
    if is_clock_skew(error) {
        ErrorReason::ClockSkew
    } else {
        ErrorReason::NodeUnreachable
    }
}

fn unreachable_error(member: &ClusterMember, id: NodeId, why: impl Display) -> ApiError {
    let (kind, name) = match member.intent().nodes.get(&id) {
        Some(node) if node.role == Role::Manager => (UNREACHABLE_MANAGER, format!("the manager {}", node.hostname)),
        Some(node) => ("node", node.hostname.clone()),
        None => ("node", format!("node {id}")),
    };
    let message = format!("{} cannot reach {name}: {why}", member.hostname);
    ApiError::new(Code::Unavailable, message, "netctl node ls")
        .because(ErrorReason::NodeUnreachable.as_str())
        .about(kind, id)
}

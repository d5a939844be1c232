//! The overview's entry for a node: its role and its health.

use model::{
    NodeId,
    api::{NodeHealth, NodeView, Status},
    intent::{Availability, Role},
    row::Datapath,
};
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Node {
    pub id: NodeId,
    pub name: String,
    pub role: Role,
    pub leader: bool,
    pub health: NodeHealth,
    pub availability: Availability,
    pub address: Option<String>,
    pub datapath: Option<Datapath>,
    pub version: Option<String>,
    /// Whether it has yet to apply the newest revision of the cluster's state.
    pub behind: bool,
    /// Describes the encrypted tunnel to it from the node that serves the page.
    pub encryption: Option<String>,
    /// Whether one of the overview's `problems` is an error of this node.
    pub has_problem: bool,
}

impl Node {
    pub(super) fn new(view: &NodeView, status: &Status, has_problem: bool) -> Node {
        Node {
            id: view.id,
            name: view.hostname.clone(),
            role: view.role,
            // `converged` is `None` if no leader answers.
            leader: view.leader && status.converged.is_some(),
            health: view.health,
            availability: view.availability,
            address: view.addr.clone(),
            datapath: view.datapath,
            version: view.version.clone(),
            behind: view.applied.is_some_and(|applied| applied < status.revision),
            encryption: encryption(view, status),
            has_problem,
        }
    }
}

fn encryption(node: &NodeView, status: &Status) -> Option<String> {
    let view = status.encryption.as_ref()?;
    Some(match view.peer(node.id) {
        _ if !view.phase.sends_encrypted() => format!("not encrypted (phase {})", view.phase),
        Some(peer) if peer.reached => format!("encrypted, {}", peer.handshake()),
        Some(peer) => format!("encrypted but silent, {}", peer.handshake()),
        None => "encrypted".to_owned(),
    })
}

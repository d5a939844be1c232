//! Ports and MTU between nodes, in each direction.
//!
//! The sender aims datagrams at the real ports of the tunnel and of gossip. The receiver observes them before and after
//! its firewall. So the check needs no network, no task and no further port, and is the same on both data paths.

mod fault;
pub mod probe;
pub mod receiver;
#[cfg(test)]
mod tests;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};

use model::NodeId;

pub use fault::Link;
pub use verdicts::judge;

/// By sender and receiver.
pub type Links = BTreeMap<(NodeId, NodeId), Link>;

/// A node probes so many nodes on each side of it in the ring of ids. Up to 17 nodes, that covers every pair.
const REACH: usize = 8;

/// The senders and receivers to probe. `me` is paired with every node.
pub fn pairs(nodes: &[NodeId], me: NodeId) -> BTreeSet<(NodeId, NodeId)> {
    let me = nodes.iter().find(|node| **node == me);
    let mut pairs = BTreeSet::new();
    for (at, a) in nodes.iter().enumerate() {
        let peers = nodes.iter().cycle().skip(at + 1).take(REACH).chain(me);
        pairs.extend(peers.filter(|b| *b != a).flat_map(|b| [(*a, *b), (*b, *a)]));
    }
    pairs
}

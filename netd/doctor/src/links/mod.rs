//! The checks `ports` and `mtu`, which test each *link*: one direction between two nodes.
//!
//! The sender ([`probe`]) sends datagrams to the real ports of the tunnel and of gossip. The [`receiver`] observes
//! them before and after its firewall, and [`judge`] turns the observations into findings. So the checks need no
//! overlay network, no task and no further port, and are the same on both data paths.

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

/// The observations of each link, by sender and receiver.
pub type Links = BTreeMap<(NodeId, NodeId), Link>;

/// A node probes this many nodes on each side of it in the ring of ids. Up to 17 nodes, that covers every pair.
const NEIGHBOURS_PER_SIDE: usize = 8;

/// Chooses the links to probe, as sender and receiver. `me` is paired with every node, if it is among `nodes`.
pub fn pairs(nodes: &[NodeId], me: NodeId) -> BTreeSet<(NodeId, NodeId)> {
    let me = nodes.iter().find(|node| **node == me);
    let mut pairs = BTreeSet::new();
    for (index, node) in nodes.iter().enumerate() {
        let successors = nodes.iter().cycle().skip(index + 1).take(NEIGHBOURS_PER_SIDE);
        for peer in successors.chain(me).filter(|peer| *peer != node) {
            pairs.insert((*node, *peer));
            pairs.insert((*peer, *node));
        }
    }
    pairs
}

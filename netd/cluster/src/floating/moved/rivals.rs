//! Keeps translated addresses on different nodes.
//!
//! AWS translates only one public address to a host's own. It drops the first when it gets a second, and the job
//! succeeds all the same. So two translated public IPv4 addresses are *rivals* for a node.
//!
//! Other providers deliver both, but netd cannot tell which kind it has. So rivals exclude each other: an address goes
//! without a holder rather than share a node, and leaves a node that it shares.
//!
//! All addresses plan at once, so the leader drops a choice whose node has got a rival since the plan. When two rivals
//! on one node part, the job runs for both, because netd cannot know which of them the provider has kept.

use std::net::IpAddr;

use model::{NodeId, fields::ClusterFields, floating::MoveProgress};

use super::run::restarted;

/// The addresses that should not share a node with a given one, and their progress.
#[derive(Debug)]
pub struct Rivals<'a> {
    /// The node that is chosen for the given address.
    chosen: Option<NodeId>,
    others: Vec<(IpAddr, &'a MoveProgress)>,
}

impl<'a> Rivals<'a> {
    pub fn of(cluster: &'a ClusterFields, address: IpAddr) -> Self {
        let mut others = Vec::new();
        if needs_own_node(cluster, address) {
            for (other, progress) in &cluster.address_moves {
                if *other != address && needs_own_node(cluster, *other) {
                    others.push((*other, progress));
                }
            }
        }

        let chosen = cluster.address_moves.get(&address).and_then(|progress| progress.chosen);
        Rivals { chosen, others }
    }

    /// Returns the rival that the address would meet by moving to `node`. During its own move, a rival occupies two nodes.
    pub fn occupant(&self, node: NodeId) -> Option<IpAddr> {
        if self.chosen == Some(node) {
            return None;
        }
        let mut others = self.others.iter();
        let (rival, _) = others.find(|(_, progress)| [progress.chosen, progress.holder].contains(&Some(node)))?;
        Some(*rival)
    }

    /// Returns the rivals for which the same node is chosen.
    pub(in crate::floating) fn on_same_node(&self) -> Vec<IpAddr> {
        self.others
            .iter()
            .filter(|(_, progress)| self.chosen.is_some() && progress.chosen == self.chosen)
            .map(|(rival, _)| *rival)
            .collect()
    }
}

fn needs_own_node(cluster: &ClusterFields, address: IpAddr) -> bool {
    let mover = cluster.address_movers.get(&address);
    mover.is_some_and(|mover| mover.translated) && is_public_ipv4(address)
}

/// Whether `address` could be an Elastic IP. Any other may be a mere name for a job that changes a DNS record.
fn is_public_ipv4(address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else {
        return false;
    };

    // The ranges for carriers' NAT (RFC 6598), for the manual's mere names, and for future use. The other ranges for
    // documentation and tests count as public, since they stand for public addresses in examples and labs.
    let is_reserved = matches!(
        address.octets(),
        [100, 64..=127, _, _] | [192, 0, 2, _] | [240..=255, _, _, _]
    );
    !(is_reserved || address.is_private())
}

/// Makes the job run again for each address that has shared its node with a rival `before`, and no longer does.
/// The provider may have dropped it in favour of that rival.
pub(in crate::floating) fn restart_separated(before: &ClusterFields, after: &mut ClusterFields) {
    for address in before.address_moves.keys() {
        if !Rivals::of(before, *address).on_same_node().is_empty()
            && Rivals::of(after, *address).on_same_node().is_empty()
            && let Some(progress) = after.address_moves.get_mut(address)
        {
            *progress = restarted(progress);
        }
    }
}

//! Keeps translated addresses on different nodes.
//!
//! A provider translates one public address to a host's own address. AWS drops the first when it gets a second, and
//! the job succeeds all the same. So two translated addresses of one family are *rivals* for a node.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use model::{NodeId, fields::ClusterFields, floating::MoveProgress};

use super::restarted;

/// TEST-NET-1 of RFC 5737, which no provider translates. Such an address only names a job that changes a DNS record.
const MERE_NAMES: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(192, 0, 2, 0), 24));

/// The addresses that must not share a node with a given one, and their progress.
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
                if *other != address && other.is_ipv4() == address.is_ipv4() && needs_own_node(cluster, *other) {
                    others.push((*other, progress));
                }
            }
        }

        let chosen = cluster.address_moves.get(&address).and_then(|progress| progress.chosen);
        Rivals { chosen, others }
    }

    /// Returns the rival that keeps the address from moving to `node`. During its own move, a rival occupies two nodes.
    pub fn occupant(&self, node: NodeId) -> Option<IpAddr> {
        if self.chosen == Some(node) {
            return None;
        }
        let mut others = self.others.iter();
        let (rival, _) = others.find(|(_, progress)| [progress.chosen, progress.holder].contains(&Some(node)))?;
        Some(*rival)
    }

    /// Returns the rivals for which the same node is chosen. Release 0.5 has made such choices, and a user can turn a
    /// routed address into a translated one.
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
    mover.is_some_and(|mover| mover.translated) && !MERE_NAMES.contains(&address)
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

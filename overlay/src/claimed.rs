//! The addresses that netd takes away from the host.
//!
//! A machine outside the cluster may have an address in a network's subnet. So the host treats an address as netd's
//! only if the log has given it out: as a service's virtual address, in a node's block, or singly.
//!
//! | packet | claimed address | another address of the subnet |
//! |---|---|---|
//! | from outside, to or through the host | dropped as forged | passes |
//! | from outside, to a published port | dropped | dropped, since the task would take the client for a neighbour |
//! | from the host's programs | routed into the overlay (with eBPF, only to local tasks) | follows the host's routes |
//! | from a task | stays in the overlay | never leaves the node |
//!
//! A block counts as a whole, also while some of its addresses are unused, for three reasons:
//!
//! - Its node attaches endpoints without telling anybody first. A list of endpoints would lag behind, and let a new
//!   task's address be forged.
//! - Each endpoint would cost every node a route and a change of its packet filter.
//! - The node's next tasks take the unused addresses, so the outside machine would gain little time.
//!
//! `cluster::outside_peers` keeps netd from giving out the address of such a machine, and
//! `netd/reconcile/src/collisions.rs` reports the machines that remain.

use ipnet::IpNet;
use model::Vni;

use crate::desired::{DesiredOverlay, RemoteNode};

impl DesiredOverlay {
    /// The claimed prefixes, each with its network. No endpoint affects them, so attaching one changes none.
    pub fn claimed_prefixes(&self) -> impl Iterator<Item = (Vni, IpNet)> {
        let vips = self
            .networks
            .iter()
            .flat_map(|(vni, network)| network.vips.iter().map(|vip| (*vni, IpNet::from(*vip))));
        let own = self.node.iter().flat_map(|node| {
            let singles = node.singles.iter().map(|(vni, address)| (*vni, IpNet::from(*address)));
            node.blocks.iter().copied().chain(singles)
        });
        let remote = self.remotes.values().flat_map(RemoteNode::prefixes);

        vips.chain(own)
            .chain(remote)
            .filter(|(vni, _)| self.networks.contains_key(vni))
            .map(|(vni, prefix)| (vni, prefix.trunc()))
    }

    pub(crate) fn aggregate_claimed_prefixes(&self) -> Vec<IpNet> {
        IpNet::aggregate(&self.claimed_prefixes().map(|(_, prefix)| prefix).collect())
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{cluster, vni};

    #[test]
    fn vips_blocks_and_single_addresses_are_claimed() {
        let mut desired = cluster();
        desired.networks.remove(&vni(4097));
        let node = desired.node.as_mut().unwrap();
        node.singles.insert((vni(4096), "fd00:77::9".parse().unwrap()));

        assert_eq!(
            Vec::from_iter(desired.aggregate_claimed_prefixes().iter().map(ToString::to_string)),
            ["10.77.0.1/32", "10.77.16.0/27", "10.77.99.9/32", "fd00:77::9/128"]
        );
    }
}

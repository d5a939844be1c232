//! The rules between the networks' subnets and the outside.
//!
//! The host may share a subnet with machines outside the cluster (`overlay/src/claimed.rs`). It talks to such a machine
//! unless netd has *claimed* its address by giving it out. For tasks the whole subnet belongs to the network, so
//! nothing passes between them and that machine.

use ipnet::IpNet;

use super::source_list;
use crate::rules::{Action, Device, Hook::*, Match::*, Rules, TableName::*};

/// The list of the subnets of all networks.
pub(super) const POOLS: &str = "pools";
/// The list of the addresses that netd has given out.
const CLAIMED: &str = "claimed";
/// The list of the subnets of the networks that may reach the outside.
const OUTSIDE: &str = "outside";

/// The addresses of this node's networks. Prefixes may overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubnetRules {
    /// The host's devices that lead to tasks.
    pub devices: Device,
    /// The subnets of all networks.
    pub pools: Vec<IpNet>,
    /// The parts of them that netd has given out.
    pub claimed: Vec<IpNet>,
    /// The subnets whose tasks may reach the outside.
    pub outside: Vec<IpNet>,
}

impl SubnetRules {
    /// Records outside packets with a source in a subnet, and drops them if that address is claimed.
    ///
    /// Tasks' packets skip the rest of the chain. With nf_tables, so do all packets from outside the subnets.
    pub(super) fn check_outside_sources(&self, rules: &mut Rules) {
        rules.lists.insert(POOLS, source_list(IpNet::aggregate(&self.pools)));
        rules
            .lists
            .insert(CLAIMED, source_list(IpNet::aggregate(&self.claimed)));

        rules.add(Raw, Prerouting, [In(self.devices.clone())], Action::Return);
        // A shortcut, so that an ordinary packet costs one lookup.
        rules.add(Raw, Prerouting, [Nftables, NotListed(POOLS)], Action::Return);
        for action in [Action::RecordSource, Action::DropBy(CLAIMED)] {
            rules.add(Raw, Prerouting, [Listed(POOLS), NotIn(Device::named("lo"))], action);
        }
    }

    /// Drops the packets of tasks that conntrack fits into no flow. They are not masqueraded, so another node would
    /// report the task's address as a collision.
    pub(super) fn drop_invalid_packets(&self, rules: &mut Rules) {
        rules.add(Filter, Forward, [In(self.devices.clone()), Invalid], Action::Drop);
    }

    /// Gives tasks their node's address. Earlier rules must have decided on all packets that enter a network.
    pub(super) fn masquerade(&self, rules: &mut Rules) {
        rules
            .lists
            .insert(OUTSIDE, source_list(IpNet::aggregate(&self.outside)));
        rules.add(
            Nat,
            Postrouting,
            [Listed(OUTSIDE), In(self.devices.clone())],
            Action::Masquerade,
        );
    }
}

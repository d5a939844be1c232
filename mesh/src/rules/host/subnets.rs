//! Lets the host share a network's subnet with machines outside the cluster (docs/design/host-traffic.md).
//!
//! The host talks to such a machine unless netd has *claimed* its address by giving it out. For tasks the whole subnet
//! belongs to the network, so nothing passes between them and that machine.

use ipnet::IpNet;

use super::{HostRules, source_list, subnet_list};
use crate::rules::{Action, Device, Hook::*, Match::*, Rules, TableName::*};

/// The list of the subnets of all networks.
const POOLS: &str = "pools";
/// The list of the addresses that netd has given out.
const CLAIMED: &str = "claimed";

impl HostRules {
    /// Records outside packets with a source in a subnet, and drops them if that address is claimed.
    ///
    /// These rules must end their chain, since most packets return early.
    pub(super) fn check_outside_sources(&self, rules: &mut Rules) {
        rules.lists.insert(POOLS, subnet_list(self.networks.iter()));
        rules
            .lists
            .insert(CLAIMED, source_list(IpNet::aggregate(&self.claimed)));

        rules.add(Raw, Prerouting, [In(self.network_devices())], Action::Return);
        // A shortcut, so that an ordinary packet costs one lookup.
        rules.add(Raw, Prerouting, [Nftables, NotListed(POOLS)], Action::Return);
        for action in [Action::RecordSource, Action::DropBy(CLAIMED)] {
            rules.add(Raw, Prerouting, [Listed(POOLS), NotIn(Device::named("lo"))], action);
        }
    }

    /// Keeps outside clients with a source in a subnet from published ports. A task would take them for its neighbours.
    pub(super) fn keep_subnet_sources_out(&self, rules: &mut Rules) {
        let translator = self.nat64_device.as_deref().map(Device::named);
        for device in [self.network_devices()].into_iter().chain(translator) {
            let matches = [Out(device), Listed(POOLS), NotIn(self.network_devices())];
            rules.add(Filter, Forward, matches, Action::Drop);
        }
    }

    /// Drops the packets of tasks that would leave the host with an address of a network.
    ///
    /// Earlier rules must have decided on all packets that enter a network.
    pub(super) fn keep_overlay_addresses_in(&self, rules: &mut Rules) {
        // The host routes only claimed addresses into the networks, and the rest of a subnet to its gateway.
        let subnets = self.networks.iter().flat_map(|network| &network.pools).copied();
        for subnet in IpNet::aggregate(&subnets.collect()) {
            rules.add(Filter, Forward, [To(subnet), In(self.network_devices())], Action::Drop);
        }

        // Neither of these is masqueraded, so another node would report the task's address as a collision.
        rules.add(Filter, Forward, [In(self.network_devices()), Invalid], Action::Drop);
        for internal in self.networks.iter().filter(|network| !network.outside) {
            rules.add(Filter, Forward, [In(Device::named(&internal.device))], Action::Drop);
        }
    }
}

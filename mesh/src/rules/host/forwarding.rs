//! Keeps a host that was no router from becoming one.
//!
//! netd must turn forwarding on for the packets to its tasks, and the kernel then forwards all others too. These rules
//! drop what the host would not forward without netd. `netd/reconcile/src/forwarding.rs` finds out what that is.

use std::collections::BTreeSet;

use crate::{
    Family,
    rules::{Action, Device, Hook::Forward, Match::*, Rules, TableName::Filter},
};

/// The input for the rules. The default gives none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForwardingRules {
    /// The devices from which the host itself forwards no IPv4.
    pub closed_to_ipv4: BTreeSet<String>,
    /// Whether the host itself forwards no IPv6.
    pub is_closed_to_ipv6: bool,
    /// The host's bridges. With `br_netfilter`, the frames between their ports pass the forward hook without routing.
    pub bridges: BTreeSet<String>,
}

impl ForwardingRules {
    fn is_open(&self) -> bool {
        self.closed_to_ipv4.is_empty() && !self.is_closed_to_ipv6
    }

    /// The rule set of a table of its own. It leaves the packets from and to `netd_devices` to netd's other rules.
    pub fn rules(&self, netd_devices: &[Device]) -> Rules {
        let mut rules = Rules::default();
        if self.is_open() {
            return rules;
        }
        for devices in netd_devices {
            rules.add(Filter, Forward, [In(devices.clone())], Action::Return);
            rules.add(Filter, Forward, [Out(devices.clone())], Action::Return);
        }
        self.add_to(&mut rules);
        rules
    }

    /// Ends a chain whose earlier rules have decided on all of netd's own packets.
    pub(super) fn add_to(&self, rules: &mut Rules) {
        if self.is_open() {
            return;
        }
        for bridge in &self.bridges {
            let is_bridged = [In(Device::named(bridge)), Out(Device::named(bridge))];
            rules.add(Filter, Forward, is_bridged, Action::Return);
        }
        for device in &self.closed_to_ipv4 {
            rules.add(
                Filter,
                Forward,
                [InFamily(Family::V4), In(Device::named(device))],
                Action::Drop,
            );
        }
        if self.is_closed_to_ipv6 {
            rules.add(Filter, Forward, [InFamily(Family::V6)], Action::Drop);
        }
    }
}

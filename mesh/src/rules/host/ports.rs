//! The host's rules for single published ports: allow lists, DNAT and masquerading.
//!
//! The ports are entries in lookup lists, so the number of rules does not grow with them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::{ADDRESS_AND_PORT, Allow, HostRules, PORT, Published};
use crate::{
    Family,
    rules::{Action, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, ValueKind},
};

// The names of the lookup lists. A list `*_ON` is for ports that are bound to single addresses of the node, and
// has the address in its key. Its sibling is for ports that are published on every address.

/// The VIP and port to which each published port leads.
const PORTS: &str = "ports";
const PORTS_ON: &str = "portson";
/// The ports that have an allow list.
const GUARDED: &str = "guarded";
const GUARDED_ON: &str = "guardedon";
/// The allowed sources of those ports.
const ALLOWED: &str = "allowed";
const ALLOWED_ON: &str = "allowedon";
/// VIPs and ports whose backends see the node's address.
const MASKED: &str = "masked";

impl HostRules {
    /// Drops disallowed sources before DNAT, so that no process on the host answers instead.
    ///
    /// Every packet of a client is judged, so a narrower list also cuts open connections.
    pub(super) fn enforce_allow_lists(&self, rules: &mut Rules) {
        let mut allowed = List::new(ListKey { from: true, ..PORT }, ValueKind::Nothing);
        let mut allowed_on = List::new(
            ListKey {
                from: true,
                ..ADDRESS_AND_PORT
            },
            ValueKind::Nothing,
        );
        let mut guarded = List::new(PORT, ValueKind::Nothing);
        let mut guarded_on = List::new(ADDRESS_AND_PORT, ValueKind::Nothing);

        for published in &self.published {
            let Allow::Only(sources) = &published.allow else {
                continue;
            };
            let sources = IpNet::aggregate(&sources.iter().copied().collect());
            for entry in published.list_entries() {
                let (allowed, guarded) = match entry.to {
                    None => (&mut allowed, &mut guarded),
                    Some(_) => (&mut allowed_on, &mut guarded_on),
                };
                for source in sources
                    .iter()
                    .filter(|source| Family::of(source.addr()) == entry.family)
                {
                    allowed.entries.insert(entry.with_source(*source), ListValue::Present);
                }
                guarded.entries.insert(entry, ListValue::Present);
            }
        }

        filter_requests(rules, ALLOWED, allowed, Action::Return);
        filter_requests(rules, ALLOWED_ON, allowed_on, Action::Return);
        filter_requests(rules, GUARDED, guarded, Action::Drop);
        filter_requests(rules, GUARDED_ON, guarded_on, Action::Drop);
    }

    /// Keeps other hosts from a port on 127.0.0.1. DNAT would come before the kernel refuses that destination.
    pub(super) fn guard_loopback(&self, rules: &mut Rules) {
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        let bound = self
            .published
            .iter()
            .map(|port| &port.on)
            .chain(self.ranges.iter().map(|range| &range.on));
        if bound.flatten().any(|on| on.contains(&loopback)) {
            rules.add(
                TableName::Nat,
                Hook::Prerouting,
                [Match::To(loopback.into())],
                Action::Return,
            );
        }
    }

    /// DNATs published ports to VIPs, for external and local clients.
    pub(super) fn translate_published_ports(&self, rules: &mut Rules) {
        let mut on_all_addresses = List::new(PORT, ValueKind::Targets);
        let mut on_one_address = List::new(ADDRESS_AND_PORT, ValueKind::Targets);
        for published in &self.published {
            for entry in published.list_entries() {
                let Some(vip) = published.destination(entry.family) else {
                    continue;
                };
                let list = match entry.to {
                    None => &mut on_all_addresses,
                    Some(_) => &mut on_one_address,
                };
                list.entries.insert(entry, ListValue::To(vip, published.target));
            }
        }

        if !on_one_address.entries.is_empty() {
            translate_by_list(rules, PORTS_ON, on_one_address);
        }
        translate_by_list(rules, PORTS, on_all_addresses);
    }

    /// Hides the clients of masquerading ports behind the node address that they connected to.
    pub(super) fn masquerade_published_ports(&self, rules: &mut Rules) {
        use {Hook::Postrouting, Match::*, TableName::Nat};
        let mut masked = List::new(ADDRESS_AND_PORT, ValueKind::Nothing);
        for published in self.published.iter().filter(|published| published.masquerade) {
            for family in Family::ALL {
                let Some(vip) = published.destination(family) else {
                    continue;
                };
                let entry = ListEntry::new(family)
                    .with_port(published.transport, published.target)
                    .with_destination(vip);
                masked.entries.insert(entry, ListValue::Present);
            }
        }
        if masked.entries.is_empty() {
            return;
        }
        rules.lists.insert(MASKED, masked);

        // The default sources need no rule of their own, since the catch-all rules below give the same result.
        for &address in &self.addresses {
            if self.default_sources().all(|default| default != address) {
                let matches = [
                    Out(self.network_devices()),
                    Listed(MASKED),
                    OriginalDestination(address),
                ];
                rules.add(Nat, Postrouting, matches, Action::Source(address));
            }
        }
        for address in self.default_sources() {
            // In host mode the list has the task's own address. A task that its VIP leads to itself has that
            // destination too, but has passed no published port.
            let matches = [Out(self.network_devices()), Listed(MASKED), Translated];
            rules.add(Nat, Postrouting, matches, Action::Source(address));
        }
    }
}

impl Published {
    fn destination(&self, family: Family) -> Option<IpAddr> {
        match family {
            Family::V4 => self.v4.map(IpAddr::from),
            Family::V6 => self.v6.map(IpAddr::from),
        }
    }

    /// The list entries that match packets to this port: one for each family, or for each address that it is bound to.
    fn list_entries(&self) -> Vec<ListEntry> {
        let port_entry = |family| ListEntry::new(family).with_port(self.transport, self.port);
        let mut entries: Vec<_> = match &self.on {
            None => Family::ALL.map(port_entry).into(),
            Some(addresses) => addresses
                .iter()
                .map(|address| port_entry(Family::of(*address)).with_destination(*address))
                .collect(),
        };
        entries.retain(|entry| self.destination(entry.family).is_some());
        entries
    }
}

/// Applies `action` to the packets of clients to this host that match `list`. Adds nothing for an empty list.
///
/// The list must be a match, not a tree of chains as with [`Action::DropBy`]. While iptables changes the ports, it holds a
/// copy of only those rules that drop or return.
fn filter_requests(rules: &mut Rules, name: &'static str, list: List, action: Action) {
    if !list.entries.is_empty() {
        let matches = [Match::Listed(name), Match::Request, Match::Local];
        rules.add(TableName::Mangle, Hook::Prerouting, matches, action);
        rules.lists.insert(name, list);
    }
}

/// DNATs packets to this host's addresses, except `::1`, to the destinations in `list`.
fn translate_by_list(rules: &mut Rules, name: &'static str, list: List) {
    use {Match::*, TableName::Nat};
    let ipv6_loopback = IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST));
    for hook in [Hook::Prerouting, Hook::Output] {
        rules.add(Nat, hook, [InFamily(Family::V4), Local], Action::TranslateBy(name));
        rules.add(Nat, hook, [NotTo(ipv6_loopback), Local], Action::TranslateBy(name));
    }
    rules.lists.insert(name, list);
}

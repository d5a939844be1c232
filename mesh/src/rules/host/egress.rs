//! Gives the tasks of services with `--egress` their source address, on the node that has it (`overlay/src/egress.rs`).
//!
//! The eBPF data path has the same rules, in a table of their own.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_abi::MARK_EGRESS;
use ipnet::IpNet;

use super::{LINK_LOCAL, SOURCE, destination_list, source_list};
use crate::{
    Family,
    rules::{Action, Device, Hook, List, ListEntry, ListValue, Match, Rules, TableName, ValueKind},
};

/// The list of the source that each client gets.
const SOURCES: &str = "egress";
/// The list of the clients that may open no flow from this host.
const BARRED: &str = "barred";
/// The list of the nodes' addresses.
const NODES: &str = "nodes";

/// The input for the rules. Without `sources` and `barred` there are none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EgressRules {
    /// The egress address for each address of a task that leaves from this node.
    pub sources: BTreeMap<IpAddr, IpAddr>,
    /// The addresses of this node's tasks that leave from elsewhere, or not at all. Only the IPVS data path needs them.
    pub barred: BTreeSet<IpAddr>,
    /// The addresses of the cluster's nodes. Connections to them are masqueraded as those of every task are.
    pub node_addresses: BTreeSet<IpAddr>,
}

impl EgressRules {
    /// The rule set of a node with eBPF. Its programs pass no barred client's packet to the host.
    pub fn ebpf_rules(&self, overlay_devices: Device) -> Rules {
        let mut rules = Rules::default();
        self.clear_mark(&mut rules);
        self.add_to(&mut rules, overlay_devices);
        rules
    }

    /// Lets the host route the clients' packets, which it refuses while they have their mark. So none leaves while the
    /// rules for SNAT are missing. These rules must begin their chains.
    pub(super) fn clear_mark(&self, rules: &mut Rules) {
        use {Match::*, TableName::*};
        if self.sources.is_empty() {
            return;
        }
        let mut clear = |table, matches: &[Match]| {
            let marked = [Marked(MARK_EGRESS)].into_iter().chain(matches.iter().cloned());
            rules.add(table, Hook::Prerouting, marked, Action::Mark(0));
        };
        clear(Mangle, &[Nftables]);
        // The tables of iptables are flushed one by one, so `nat` itself must let a flow's first packet pass.
        clear(Mangle, &[Iptables, Confirmed]);
        clear(Nat, &[Iptables]);
    }

    /// Adds the rules for SNAT, which must end their chain. `overlay_devices` lead to tasks.
    ///
    /// They come before other programs' rules, since a firewall that masquerades the uplink would win otherwise.
    pub(super) fn add_to(&self, rules: &mut Rules, overlay_devices: Device) {
        if self.sources.is_empty() {
            return;
        }

        let mut sources = List::new(SOURCE, ValueKind::Sources);
        for (client, address) in &self.sources {
            let entry = ListEntry::new(Family::of(*client)).with_source((*client).into());
            sources.entries.insert(entry, ListValue::From(*address));
        }
        rules.lists.insert(SOURCES, sources);

        rules.lists.insert(NODES, destination_list(&self.node_addresses));

        let stays_inside = [
            Match::Out(overlay_devices),
            Match::To(LINK_LOCAL.into()),
            Match::Listed(NODES),
        ];
        for exception in stays_inside {
            rules.add(TableName::Nat, Hook::EarlyPostrouting, [exception], Action::Return);
        }
        rules.add(TableName::Nat, Hook::EarlyPostrouting, [], Action::SourceBy(SOURCES));
    }

    /// Drops the new flows of barred clients to the outside. Place these rules where only new flows from a network to
    /// the outside are left, and before the rule that accepts those.
    ///
    /// The flow program lets a packet through to the host if it looks like the reply of a published port. So does a
    /// datagram that a task sends by itself from that port, to a peer that has answered it before.
    pub(super) fn drop_barred(&self, rules: &mut Rules, overlay_devices: &Device) {
        if self.barred.is_empty() {
            return;
        }
        let barred = self.barred.iter().copied().map(IpNet::from);
        rules.lists.insert(BARRED, source_list(barred.collect()));
        rules.lists.insert(NODES, destination_list(&self.node_addresses));

        let from_network = || Match::In(overlay_devices.clone());
        for stays_inside in [Match::Translated, Match::To(LINK_LOCAL.into()), Match::Listed(NODES)] {
            rules.add(
                TableName::Filter,
                Hook::Forward,
                [from_network(), stays_inside],
                Action::Accept,
            );
        }
        rules.add(
            TableName::Filter,
            Hook::Forward,
            [from_network()],
            Action::DropBy(BARRED),
        );
    }
}

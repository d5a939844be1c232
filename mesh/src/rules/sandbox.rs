//! The packet rules of a *sandbox*, a network's own namespace (`mesh/src/rules/mod.rs`).
//!
//! They give each packet to a service the firewall mark by which IPVS finds that service, and drop tasks' IPv6
//! packets with a forged source.
//!
//! No rule here uses conntrack, so the kernel registers no hooks for it. The overlay's tc filters track flows
//! from outside.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ebpf_abi::ipvs::mark::{BEHIND_GATEWAY, REPLY_TO_HOST};
use ipnet::IpNet;

use super::rule::{
    Action, Device, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport, ValueKind,
};
use crate::{Family, desired::MeshRange, mark::Mark};

/// The input for a sandbox's rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SandboxRules {
    /// Name prefix of the tasks' veths and of the veth to the host: `nv`.
    pub prefix: String,
    /// The veth to the host: `nvup`.
    pub up: String,
    /// No task of the network runs on this node.
    pub is_vacant: bool,
    /// Marks by destination, for packets from tasks or the host. Covers VIPs, and the ports that this network's
    /// services publish on the node's addresses.
    pub marks: BTreeMap<Destination, Mark>,
    /// Marks for the ranges that this network's services publish on the node's addresses.
    pub ranges: BTreeMap<NodeRange, Mark>,
    pub kept: KeptPortRules,
}

/// The published ports that a VIP does not translate for the clients in its network.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeptPortRules {
    /// These win over [`SandboxRules::marks`], for the `clients` and for those behind a gateway.
    pub marks: BTreeMap<Destination, Mark>,
    /// The subnets of the network and of the HTTPS proxy. The host passes on no published port's client from them.
    pub clients: BTreeSet<IpNet>,
}

/// The destination of the packets that get one mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: IpAddr,
    pub transport: Transport,
    /// Port; none: every port that has no mark of its own.
    pub port: Option<u16>,
}

/// A published range of ports at one address of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeRange {
    pub address: IpAddr,
    pub transport: Transport,
    pub first: u16,
    pub last: u16,
}

impl NodeRange {
    pub(crate) fn new(address: IpAddr, range: &MeshRange) -> NodeRange {
        NodeRange {
            address,
            transport: range.proto.into(),
            first: range.first,
            last: range.last,
        }
    }
}

/// The list of marks by address, protocol and port.
const MARKS: &str = "marks";
/// The list of marks by address and protocol, for all other ports.
const ANY_PORT: &str = "anyport";
/// The list of the marks of kept ports.
const KEPT: &str = "kept";

impl SandboxRules {
    /// The whole rule set.
    pub fn rules(&self) -> Rules {
        use {Hook::*, Match::*, TableName::*};
        let mut rules = Rules::default();
        // Without tasks, only packets to virtual addresses (VIPs) need a mark. Those are local to the sandbox, so
        // the input hook sees them, and forwarded replies pass no rule.
        let hook = if self.is_vacant { Input } else { Prerouting };

        // Only packets from tasks and from the host are balanced here, not those from the tunnel.
        rules.add(Raw, hook, [NotIn(Device::prefix(&self.prefix))], Action::Return);

        // A masqueraded client has the node's address, and its source port may be a published one. The flow program
        // marks the replies to it, after it has checked their source.
        if !self.is_vacant {
            rules.add(Raw, hook, [Marked(REPLY_TO_HOST)], Action::Return);
        }

        // The marks are set in `raw` too, because each further table adds hooks for every packet.
        self.kept.add_to(&mut rules, hook, Family::V4);
        let lists = self.mark_lists();
        for (name, _) in &lists {
            rules.add(Raw, hook, [InFamily(Family::V4)], Action::MarkBy(name));
        }

        // For IPv4, rp_filter on the tasks' devices drops forged sources. The veth to the host is exempt: hairpin
        // replies return through it with the task's address.
        if !self.is_vacant {
            let spoofed = [InFamily(Family::V6), NotIn(Device::named(&self.up)), ReversePathFails];
            rules.add(Raw, hook, spoofed, Action::Drop);
        }
        // `MarkBy` ends the chain, so IPv6 packets get their marks only after that check.
        self.kept.add_to(&mut rules, hook, Family::V6);
        for (name, _) in &lists {
            rules.add(Raw, hook, [InFamily(Family::V6)], Action::MarkBy(name));
        }

        // Ranges are few, so each gets a rule of its own. Only tasks send to the node's addresses here.
        if !self.is_vacant {
            for (range, mark) in &self.ranges {
                let ports = Ports(range.transport, range.first, range.last);
                rules.add(Raw, hook, [To(range.address.into()), ports], Action::Mark(*mark));
            }
        }

        rules.lists.extend(lists);
        rules
    }

    /// The named lists of marks, in the order of their lookups. A port's own mark comes first, and so wins.
    fn mark_lists(&self) -> Vec<(&'static str, List)> {
        let (by_port, any_port): (Vec<_>, Vec<_>) = self.marks.iter().partition(|(to, _)| to.port.is_some());
        let mut lists = vec![(MARKS, mark_list(by_port, true))];
        if !any_port.is_empty() {
            lists.push((ANY_PORT, mark_list(any_port, false)));
        }
        lists
    }
}

impl KeptPortRules {
    /// Adds the rules of one family. Without a kept port there are none, so that other networks pay nothing.
    fn add_to(&self, rules: &mut Rules, hook: Hook, family: Family) {
        if self.marks.keys().all(|to| Family::of(to.address) != family) {
            return;
        }
        rules.lists.insert(KEPT, mark_list(&self.marks, true));

        for subnet in self.clients.iter().filter(|subnet| Family::of(subnet.addr()) == family) {
            rules.add(TableName::Raw, hook, [Match::From(*subnet)], Action::MarkBy(KEPT));
        }
        let behind_gateway = [Match::InFamily(family), Match::Marked(BEHIND_GATEWAY)];
        rules.add(TableName::Raw, hook, behind_gateway, Action::MarkBy(KEPT));
    }
}

/// Builds a list of marks by destination. Either all destinations have a port, or none.
fn mark_list<'a>(marks: impl IntoIterator<Item = (&'a Destination, &'a Mark)>, has_ports: bool) -> List {
    let key = ListKey {
        from: false,
        to: true,
        transport: true,
        port: has_ports,
    };
    let mut list = List::new(key, ValueKind::Marks);
    for (destination, mark) in marks {
        let entry = ListEntry {
            family: Family::of(destination.address),
            from: None,
            to: Some(destination.address),
            transport: Some(destination.transport),
            port: destination.port,
        };
        list.entries.insert(entry, ListValue::Mark(*mark));
    }
    list
}

//! The packet rules of a *sandbox*, a network's own namespace (docs/design/datapaths.md, "Rules").
//!
//! They give each packet to a service the firewall mark by which IPVS finds that service, and drop tasks' IPv6
//! packets with a forged source.
//!
//! No rule here uses conntrack, so the kernel registers no hooks for it. The overlay's tc filters track flows
//! from outside.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    super::{Family, Mark},
    rule::{Action, Device, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport, ValueKind},
};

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
}

/// The destination of the packets that get one mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: IpAddr,
    pub transport: Transport,
    /// Port; none: every port that has no mark of its own.
    pub port: Option<u16>,
}

/// The list of marks by address, protocol and port.
const MARKS: &str = "marks";
/// The list of marks by address and protocol, for all other ports.
const ANY_PORT: &str = "anyport";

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

        // The marks are set in `raw` too, because each further table adds hooks for every packet.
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
        for (name, _) in &lists {
            rules.add(Raw, hook, [InFamily(Family::V6)], Action::MarkBy(name));
        }

        rules.lists.extend(lists);
        rules
    }

    /// The named lists of marks, in the order of their lookups. A port's own mark comes first, and so wins.
    fn mark_lists(&self) -> Vec<(&'static str, List)> {
        let key = ListKey {
            from: false,
            to: true,
            transport: true,
            port: true,
        };
        let mut by_port = List::new(key, ValueKind::Marks);
        let mut any_port = List::new(ListKey { port: false, ..key }, ValueKind::Marks);

        for (destination, mark) in &self.marks {
            let entry = ListEntry {
                family: Family::of(destination.address),
                from: None,
                to: Some(destination.address),
                transport: Some(destination.transport),
                port: destination.port,
            };
            let list = if entry.port.is_some() {
                &mut by_port
            } else {
                &mut any_port
            };
            list.entries.insert(entry, ListValue::Mark(*mark));
        }

        let mut lists = vec![(MARKS, by_port)];
        if !any_port.entries.is_empty() {
            lists.push((ANY_PORT, any_port));
        }
        lists
    }
}

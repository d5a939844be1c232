//! The packet rules of a network's namespace (docs/design/datapaths.md, "Rules").

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    super::{Family, Mark},
    rule::{Action, Device, Holds, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport},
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub address: IpAddr,
    pub transport: Transport,
    /// Port; none: every port that has no mark of its own.
    pub port: Option<u16>,
}

/// Marks of a destination and port, and of a destination whatever the port.
const MARKS: &str = "marks";
const ANY_PORT: &str = "anyport";

impl SandboxRules {
    /// The whole rule set.
    pub fn rules(&self) -> Rules {
        use {Hook::*, Match::*, TableName::*};
        let mut r = Rules::default();
        // Without tasks, only packets to VIPs need a mark. Those are local addresses, so replies pass no rule.
        let hook = if self.is_vacant { Input } else { Prerouting };

        // No rule here uses conntrack, so the kernel registers no hooks for it. The overlay's tc filters track flows
        // from outside.
        r.add(Raw, hook, [NotIn(Device::prefix(&self.prefix))], Action::Return);

        let key = |port| ListKey {
            from: false,
            to: true,
            transport: true,
            port,
        };
        let list = |port| List::new(key(port), Holds::Marks);
        // A port's own mark comes first and wins.
        let mut lists = [(MARKS, list(true)), (ANY_PORT, list(false))];
        for (d, mark) in &self.marks {
            let entry = ListEntry {
                family: Family::of(d.address),
                from: None,
                to: Some(d.address),
                transport: Some(d.transport),
                port: d.port,
            };
            lists[usize::from(d.port.is_none())]
                .1
                .entries
                .insert(entry, ListValue::Mark(*mark));
        }
        let lists = Vec::from_iter(
            lists
                .into_iter()
                .filter(|(name, list)| *name == MARKS || !list.entries.is_empty()),
        );
        // This is in `raw`, because each further table adds hooks for every packet.
        let mark = |r: &mut Rules, family| {
            for (name, _) in &lists {
                r.add(Raw, hook, [Of(family)], Action::MarkBy(name));
            }
        };
        mark(&mut r, Family::V4);
        // For IPv4, rp_filter on the tasks' devices does this. The veth to the host is exempt: hairpin replies return
        // through it with the task's address.
        let spoofed = [Of(Family::V6), NotIn(Device::named(&self.up)), NoWayBack];
        if !self.is_vacant {
            r.add(Raw, hook, spoofed, Action::Drop);
        }
        mark(&mut r, Family::V6);
        r.lists.extend(lists);
        r
    }
}

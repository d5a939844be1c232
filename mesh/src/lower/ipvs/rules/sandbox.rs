//! The packet rules of a network's namespace (docs/design/datapaths.md, "Rules").

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    super::{Family, Mark},
    rule::{Action, Device, Holds, Hook, List, ListEntry, ListKey, ListValue, Match, Rules, TableName, Transport},
};

/// The input for a sandbox's rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SandboxRules {
    /// The network's VXLAN device: `nx<vni>`.
    pub tunnel: String,
    /// Name prefix of the tasks' veths and of the veth to the host: `nv`.
    pub prefix: String,
    /// The veth to the host: `nvup`.
    pub up: String,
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
        let (tunnel, tasks) = (Device::named(&self.tunnel), Device::prefix(&self.prefix));

        // No rule here uses conntrack, so the kernel registers no hooks for it. The overlay's tc filters track flows
        // from outside.
        r.add(Raw, Prerouting, [In(tunnel)], Action::Return);

        let key = |port| ListKey {
            from: false,
            to: true,
            transport: true,
            port,
        };
        let list = |port| List::new(key(port), Holds::Marks);
        let mut lists = [(ANY_PORT, list(false)), (MARKS, list(true))];
        for (d, mark) in &self.marks {
            let entry = ListEntry {
                family: Family::of(d.address),
                from: None,
                to: Some(d.address),
                transport: Some(d.transport),
                port: d.port,
            };
            lists[usize::from(d.port.is_some())]
                .1
                .entries
                .insert(entry, ListValue::Mark(*mark));
        }
        for (name, list) in lists {
            if name == ANY_PORT && list.entries.is_empty() {
                continue;
            }
            // A port's own mark comes last and wins. This is in `raw`, because each further table adds hooks for every
            // packet.
            r.add(Raw, Prerouting, [In(tasks.clone())], Action::MarkBy(name));
            r.lists.insert(name, list);
        }

        // For IPv4, rp_filter on the tasks' devices does this. The veth to the host is exempt: hairpin replies return
        // through it with the task's address.
        let up = [Of(Family::V6), In(Device::named(&self.up))];
        r.add(Raw, Prerouting, up, Action::Return);
        let spoofed = [Of(Family::V6), In(tasks), NoWayBack];
        r.add(Raw, Prerouting, spoofed, Action::Drop);
        r
    }
}

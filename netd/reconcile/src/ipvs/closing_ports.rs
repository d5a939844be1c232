//! Orders the writes when a port of this node closes, so that no task passes policy meanwhile.
//!
//! A sandbox marks its tasks' calls of such a port, and balances them with their own addresses. Without the mark, a call
//! goes to the host. If that still forwarded the port, the server would take the task for a client from outside. So the
//! mark goes only after the host's rules have changed. Its IPVS service may be gone by then, and the sandbox refuses
//! the call. A pass that does not know the installed rules, as after a restart, retains nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kernel::fabric::Extent;
use mesh::ipvs::rules::SandboxRules;
use model::{Vni, error::chain};

use super::Ipvs;
use crate::outcome::PassOutcome;

impl Ipvs {
    /// Adds the marks of closing ports to `wanted`. Returns the rules without them, for [`Self::unmark_closed_ports`].
    pub(super) fn retain_closing_ports(
        &self,
        wanted: &mut BTreeMap<Vni, SandboxRules>,
        node_addresses: &BTreeSet<IpAddr>,
    ) -> BTreeMap<Vni, SandboxRules> {
        let mut final_rules = BTreeMap::new();
        for (vni, rules) in wanted {
            if let Some(installed) = self
                .networks
                .get(vni)
                .and_then(|network| network.filter.installed.as_ref())
                && let Some(interim) = with_closing_ports(rules, installed, node_addresses)
            {
                final_rules.insert(*vni, std::mem::replace(rules, interim));
            }
        }
        final_rules
    }

    /// Writes the result of [`Self::retain_closing_ports`], after the host's rules.
    pub(super) fn unmark_closed_ports(
        &mut self,
        final_rules: BTreeMap<Vni, SandboxRules>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        for (vni, rules) in final_rules {
            let Some(network) = self.networks.get_mut(&vni) else {
                continue;
            };
            match network.filter.apply(rules, extent, |sandbox| sandbox.rules()) {
                Ok(writes) => outcome.writes += writes,
                Err(e) => {
                    // The next pass reopens the sandbox, and reads it afresh.
                    self.networks.remove(&vni);
                    outcome.problems.push(format!("network {vni}: {}", chain(&e)));
                }
            }
        }
    }
}

/// Returns `wanted` with the marks at the node's addresses that only `installed` has, or `None` if there are none.
fn with_closing_ports(
    wanted: &SandboxRules,
    installed: &SandboxRules,
    node_addresses: &BTreeSet<IpAddr>,
) -> Option<SandboxRules> {
    let at_node = installed
        .marks
        .iter()
        .filter(|(to, _)| node_addresses.contains(&to.address));
    let ports = Vec::from_iter(at_node.filter(|(to, _)| !wanted.marks.contains_key(to)));
    let ranges = Vec::from_iter(
        installed
            .ranges
            .iter()
            .filter(|(range, _)| !wanted.ranges.contains_key(range)),
    );
    if wanted.is_vacant || (ports.is_empty() && ranges.is_empty()) {
        return None;
    }

    let mut interim = wanted.clone();
    interim.marks.extend(ports);
    interim.ranges.extend(ranges);
    Some(interim)
}

#[cfg(test)]
mod tests {
    use mesh::ipvs::{
        MARK_BASE,
        rules::{Destination, NodeRange, Transport},
    };

    use super::*;

    const NODE: [u8; 4] = [198, 18, 0, 1];
    const VIP: [u8; 4] = [10, 0, 0, 2];

    fn rules_for(ports: &[([u8; 4], u16)]) -> SandboxRules {
        let mut rules = SandboxRules::default();
        for &(address, port) in ports {
            let to = Destination {
                address: address.into(),
                transport: Transport::Tcp,
                port: Some(port),
            };
            rules.marks.insert(to, MARK_BASE + u32::from(port));
        }
        rules
    }

    #[test]
    fn only_the_marks_at_the_node_outlast_the_hosts_rules() {
        let node_addresses = BTreeSet::from([NODE.into()]);
        let range = NodeRange {
            address: NODE.into(),
            transport: Transport::Udp,
            first: 10_000,
            last: 20_000,
        };
        let mut installed = rules_for(&[(NODE, 80), (VIP, 80)]);
        installed.ranges.insert(range, MARK_BASE + 1);
        assert_eq!(with_closing_ports(&installed, &installed, &node_addresses), None);

        let interim = with_closing_ports(&rules_for(&[(NODE, 81), (VIP, 81)]), &installed, &node_addresses).unwrap();
        assert_eq!(interim.marks, rules_for(&[(NODE, 80), (NODE, 81), (VIP, 81)]).marks);
        assert_eq!(interim.ranges, installed.ranges);
    }
}

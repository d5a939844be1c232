//! Orders the writes when a port of this node opens or closes, so that no task passes policy meanwhile.
//!
//! A sandbox marks its tasks' calls of such a port, and balances them with their own addresses. Without the mark, a call
//! goes to the host. If that still forwarded the port, the server would take the task for a client from outside. So the
//! mark comes before the host forwards the port, and goes after that has ended. Meanwhile the mark may have no IPVS
//! service, and the sandbox refuses the call.
//!
//! After a restart, the installed marks are unknown. If they must change, the host drops those calls until they have.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kernel::{Extent, firewall::Firewall, netns::Netns};
use mesh::rules::{Action, Device, Hook, HostRules, Match, Rule, Rules, SandboxRules, TableName};
use model::{Intent, Vni, problem::Explain};
use overlay::names;

use super::Ipvs;
use crate::{error::KernelError, outcome::PassOutcome};

impl Ipvs {
    /// Adds the marks of closing ports to `wanted`. Returns the rules without them, which follow the host's rules.
    pub(super) fn retain_closing_ports(
        &self,
        wanted: &mut BTreeMap<Vni, SandboxRules>,
        node_addresses: &BTreeSet<IpAddr>,
    ) -> BTreeMap<Vni, SandboxRules> {
        let mut final_rules = BTreeMap::new();
        for (vni, rules) in wanted {
            if let Some(installed) = self.find_written_rules(*vni)
                && let Some(interim) = with_node_marks_of(rules, installed, node_addresses)
            {
                final_rules.insert(*vni, std::mem::replace(rules, interim));
            }
        }
        final_rules
    }

    /// Adds the marks of opening ports to the sandboxes whose `wanted` rules must wait for the host's.
    pub(super) fn mark_opening_ports(
        &mut self,
        wanted: &BTreeMap<Vni, SandboxRules>,
        node_addresses: &BTreeSet<IpAddr>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        let interim = wanted.iter().filter_map(|(vni, rules)| {
            Some((
                *vni,
                with_node_marks_of(self.find_written_rules(*vni)?, rules, node_addresses)?,
            ))
        });
        self.write_sandbox_rules(interim.collect(), extent, outcome);
    }

    /// Returns the networks with policy whose sandboxes have unknown rules that must change.
    pub(super) fn find_unknown_marks(&self, intent: &Intent, wanted: &BTreeMap<Vni, SandboxRules>) -> Vec<Vni> {
        let mut barred = Vec::new();
        for (vni, rules) in wanted {
            if self.find_written_rules(*vni).is_none()
                && !rules.is_vacant
                && intent.network_by_vni(*vni).is_some_and(|(name, _)| policy::modes::are_used_on(intent, name))
                // The write to an unreadable sandbox fails too, and reports the cause.
                && self.has_other_rules(*vni, rules).unwrap_or(false)
            {
                tracing::debug!("network {vni}: its marks are unknown, so its tasks wait for the host's ports");
                barred.push(*vni);
            }
        }
        barred
    }

    /// Writes the host's rules, but keeps the tasks of the `barred` networks from its ports until the next write.
    pub(super) fn bar_networks(&mut self, barred: &[Vni], host_rules: &HostRules, outcome: &mut PassOutcome) {
        if barred.is_empty() {
            return;
        }

        self.host.installed.expire();
        match self
            .host
            .firewall
            .apply(&with_barred_networks(host_rules.rules(), barred))
        {
            Ok(wrote) => outcome.writes += u64::from(wrote),
            Err(e) => outcome.problems.push(e.explain()),
        }
    }

    fn find_written_rules(&self, vni: Vni) -> Option<&SandboxRules> {
        self.networks.get(&vni)?.filter.installed.last_applied()
    }

    fn has_other_rules(&self, vni: Vni, wanted: &SandboxRules) -> Result<bool, KernelError> {
        let sandbox = Netns::open(&names::sandbox(&self.netns_dir, vni))?;
        Ok(Firewall::open(&sandbox)?.has_other_rules_than(&wanted.rules())?)
    }

    /// Writes the rules of some sandboxes, and leaves their IPVS tables alone.
    pub(super) fn write_sandbox_rules(
        &mut self,
        by_network: BTreeMap<Vni, SandboxRules>,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) {
        for (vni, rules) in by_network {
            let Some(network) = self.networks.get_mut(&vni) else {
                continue;
            };
            match network.filter.apply(rules, extent, |sandbox| sandbox.rules()) {
                Ok(writes) => outcome.writes += writes,
                Err(e) => {
                    // The next pass reopens the sandbox, and reads it afresh.
                    self.networks.remove(&vni);
                    outcome
                        .problems
                        .push(e.explain().context(format_args!("network {vni}")));
                }
            }
        }
    }
}

/// Returns `base` with the marks at the node's addresses that only `other` has, or `None` if there are none.
fn with_node_marks_of(
    base: &SandboxRules,
    other: &SandboxRules,
    node_addresses: &BTreeSet<IpAddr>,
) -> Option<SandboxRules> {
    let at_node = other
        .marks
        .iter()
        .filter(|(to, _)| node_addresses.contains(&to.address));
    let ports = Vec::from_iter(at_node.filter(|(to, _)| !base.marks.contains_key(to)));
    let ranges = Vec::from_iter(
        other
            .ranges
            .iter()
            .filter(|(range, _)| !base.ranges.contains_key(range)),
    );
    if base.is_vacant || (ports.is_empty() && ranges.is_empty()) {
        return None;
    }

    let mut interim = base.clone();
    interim.marks.extend(ports);
    interim.ranges.extend(ranges);
    Some(interim)
}

/// Makes the host drop the new flows from these networks to its published ports.
fn with_barred_networks(mut rules: Rules, networks: &[Vni]) -> Rules {
    let forward = rules.chains.entry((TableName::Filter, Hook::Forward)).or_default();
    for vni in networks {
        let matches = [
            Match::In(Device::Named(names::host_end(*vni))),
            Match::New,
            Match::Translated,
        ];
        forward.insert(0, Rule::new(matches, Action::Drop));
    }
    rules
}

#[cfg(test)]
mod tests {
    use mesh::{
        ipvs::MARK_BASE,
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
        assert_eq!(with_node_marks_of(&installed, &installed, &node_addresses), None);

        let interim = with_node_marks_of(&rules_for(&[(NODE, 81), (VIP, 81)]), &installed, &node_addresses).unwrap();
        assert_eq!(interim.marks, rules_for(&[(NODE, 80), (NODE, 81), (VIP, 81)]).marks);
        assert_eq!(interim.ranges, installed.ranges);
    }

    #[test]
    fn a_sandbox_that_follows_the_host_first_gets_only_the_new_marks_at_the_node() {
        let installed = rules_for(&[(NODE, 80), (VIP, 80)]);
        let wanted = rules_for(&[(NODE, 81), (VIP, 81)]);

        let interim = with_node_marks_of(&installed, &wanted, &[NODE.into()].into());
        assert_eq!(interim, Some(rules_for(&[(NODE, 80), (NODE, 81), (VIP, 80)])));
    }
}

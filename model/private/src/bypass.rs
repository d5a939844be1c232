//! Finds the published ports that hosts' rules would guard if eBPF did not bypass them, and the allow list that
//! replaces those rules.

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use netd_util::text::and_more;
use released_model::{Name, PortRange, PublishAddress, intent::Service, spec::PortList};

use crate::{
    address_set::AddressSet,
    api::{BypassedRules, PortGuard},
};

/// A longer list is no command to type. All addresses but one take 33 subnets.
const MAX_SUBNETS: usize = 40;
/// Most names of a list in a message.
const MAX_NAMES: usize = 3;

/// The rules that one service's ports bypass. `Display` names them.
#[derive(Default)]
pub struct Bypass<'a> {
    nodes: BTreeSet<&'a str>,
    chains: BTreeSet<&'a str>,
    ports: BTreeSet<String>,
    refused: AddressSet,
    /// The allow list may refuse clients that the rules admit.
    is_stricter: bool,
    /// A rule that netd has read whole refuses some client.
    is_certain: bool,
}

impl<'a> Bypass<'a> {
    /// `None` also if the service has an allow list, which is its user's answer.
    pub fn of_service(service: &Service, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        if !service.spec.traffic.allow_from.is_empty() {
            return None;
        }
        Bypass::of_ports(&service.published(), hosts)
    }

    pub fn of_ports(ports: &PortList, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        let singles = ports.ports.iter().map(|port| (PortRange::of(port), port.target));
        let places = singles.chain(ports.ranges.iter().map(|range| (*range, range.first)));
        let (mut bypass, mut previous) = (Bypass::default(), None);
        for (place, target) in places {
            if matches!(place.on, PublishAddress::Address(address) if address.is_loopback()) {
                continue;
            }
            for host in hosts {
                let refused = bypass.add(host, &place, target);
                // One list serves all ports and nodes.
                bypass.is_stricter |= previous.replace(refused.clone()).is_some_and(|other| other != refused);
                bypass.refused = bypass.refused.union(&refused);
            }
        }
        (!bypass.refused.is_empty()).then_some(bypass)
    }

    /// Returns the clients that this host would keep from the place.
    fn add(&mut self, host: &'a BypassedRules, place: &PortRange, target: u16) -> AddressSet {
        let catch_all = host
            .guards
            .iter()
            .filter(|guard| guard.proto == place.proto && guard.first == 0);
        // A forwarding rule sees the published port under Swarm's ingress, and otherwise the target.
        let covers = |guard: &&PortGuard| {
            let has_published = guard.first <= place.last && place.first <= guard.last;
            // Under a rule for all other ports, the gaps between the admitted ones say nothing about a target.
            let names_target = (guard.first..=guard.last).contains(&target)
                && catch_all.clone().all(|all| all.refused != guard.refused);
            guard.proto == place.proto && (has_published || names_target)
        };
        let mut refused = Vec::new();
        for guard in host.guards.iter().filter(covers) {
            refused.extend(&guard.refused);
            self.chains.insert(&guard.chains);
            self.is_stricter |= !guard.exact;
            self.is_certain |= guard.exact;
        }
        if !refused.is_empty() {
            self.nodes.extend(host.nodes.iter().map(String::as_str));
            self.ports.insert(place.key().to_string());
        }
        AddressSet::of_ranges(refused)
    }

    /// The value of `--allow-from`. `None` if no short list says what the rules say.
    pub fn allow_list(&self) -> Option<String> {
        let (open, guarded): (Vec<_>, Vec<_>) = AddressSet::families()
            .into_iter()
            .partition(|family| family.intersection(&self.refused).is_empty());
        let mut subnets: Vec<IpNet> = Vec::new();
        for family in guarded {
            subnets.extend(family.without(&self.refused).subnets().take(MAX_SUBNETS + 1));
        }
        // Rules that admit a few subnets of one family are not meant to admit all of the other.
        if subnets.iter().any(|subnet| subnet.prefix_len() <= 3) {
            subnets.extend(open.iter().flat_map(AddressSet::subnets));
        }
        let texts = Vec::from_iter(subnets.iter().map(IpNet::to_string));
        (1..=MAX_SUBNETS).contains(&texts.len()).then(|| texts.join(","))
    }

    pub fn command(&self, service: &Name) -> String {
        format!(
            "netctl service update {service} --allow-from {}",
            self.allow_list().as_deref().unwrap_or("SUBNET")
        )
    }
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ports, nodes, chains) = (listed(&self.ports), listed(&self.nodes), listed(&self.chains));
        write!(
            f,
            "every client reaches {ports} on {nodes}, because eBPF bypasses the rules in {chains}"
        )?;
        if !self.is_certain {
            f.write_str(", which may be meant for it")?;
        }
        if self.is_stricter && self.allow_list().is_some() {
            f.write_str(". This allow list may refuse more than those rules, so check it")?;
        }
        Ok(())
    }
}

/// The names may come from another node.
fn listed(names: &BTreeSet<impl fmt::Display>) -> String {
    let shown = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("{name:.200}")));
    let shown = shown.join(", ").replace(char::is_control, " ");
    and_more(shown, names.len().saturating_sub(MAX_NAMES))
}

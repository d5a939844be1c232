//! Warns of firewall rules that have no effect on a service's published ports.
//!
//! Without `protection=strict`, the eBPF data path bypasses a host's forwarding rules.
//! Each node summarizes those rules as [`PortGuard`]s:
//! port ranges with the clients that the rules would refuse. [`Bypass`] matches them against a service's ports,
//! and proposes an `--allow-from` list that restores the protection.

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use netd_util::text::and_more;
use released_model::{Name, PortRange, PublishAddress, PublishMode, intent::Service, spec::PortList};

use crate::{
    address_set::AddressSet,
    api::{BypassedRules, PortGuard},
};

/// A longer allow list is impractical to type. All addresses but one take 33 subnets.
const MAX_SUBNETS: usize = 40;
/// An allow list with a prefix this short means "everyone except a few".
const BROAD_PREFIX_LEN: u8 = 3;
/// A message shows this many names of each list.
const MAX_NAMES: usize = 3;

/// The rules that one service's ports bypass. `Display` names them.
#[derive(Default)]
pub struct Bypass<'a> {
    nodes: BTreeSet<&'a str>,
    chains: BTreeSet<&'a str>,
    ports: BTreeSet<String>,
    /// Those of the ports at which `protection=strict` makes a rule hold. A rule for a task's port matches only in host mode.
    strict_ports: BTreeSet<String>,
    /// The clients that any of the rules would refuse.
    refused: AddressSet,
    /// The allow list may refuse clients that the rules admit.
    is_stricter: bool,
    /// At least one of the rules has no condition that netd cannot interpret.
    is_certain: bool,
    /// The hosts apply the rules already, which match none of these clients.
    are_rules_applied: bool,
}

impl<'a> Bypass<'a> {
    /// Like [`Self::of_ports`], but returns `None` for a service whose user has already set an allow list.
    pub fn of_service(service: &Service, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        if !service.spec.traffic.allow_from.is_empty() {
            return None;
        }
        Bypass::of_ports(&service.published(), hosts)
    }

    /// Finds the rules on `hosts` that `ports` bypass. Returns `None` if they would refuse no client.
    pub fn of_ports(ports: &PortList, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        let singles = ports.ports.iter().map(|port| (PortRange::of(port), port.target));
        let mappings = singles.chain(ports.ranges.iter().map(|range| (*range, range.first)));

        let mut bypass = Bypass::default();
        let mut previous = None;
        for (published, target) in mappings {
            if matches!(published.on, PublishAddress::Address(address) if address.is_loopback()) {
                continue;
            }
            for host in hosts {
                let refused = bypass.add_host(host, &published, target);
                // One allow list covers all ports and nodes, so it is too strict if their rules differ.
                bypass.is_stricter |= previous.is_some_and(|previous| previous != refused);
                bypass.refused = bypass.refused.union(&refused);
                previous = Some(refused);
            }
        }
        (!bypass.refused.is_empty()).then_some(bypass)
    }

    /// Records the host's rules for these ports, and returns the clients that they would refuse.
    fn add_host(&mut self, host: &'a BypassedRules, published: &PortRange, target: u16) -> AddressSet {
        let holding = host
            .guards
            .iter()
            .filter(|guard| guard.is_applied && matches_if_applied(guard, published, target));
        let refused_anyway = AddressSet::of_ranges(Vec::from_iter(holding.flat_map(|guard| guard.refused.clone())));

        let mut refused = Vec::new();
        for guard in host
            .guards
            .iter()
            .filter(|guard| guard_applies(guard, host, published, target))
        {
            if AddressSet::of_ranges(guard.refused.clone())
                .without(&refused_anyway)
                .is_empty()
            {
                continue;
            }

            refused.extend(&guard.refused);
            self.are_rules_applied |= guard.is_applied;
            self.chains.insert(&guard.chains);
            self.is_stricter |= !guard.exact;
            self.is_certain |= guard.exact;
            if matches_if_applied(guard, published, target) {
                self.strict_ports.insert(published.key().to_string());
            }
        }

        if !refused.is_empty() {
            self.nodes.extend(host.nodes.iter().map(String::as_str));
            self.ports.insert(published.key().to_string());
        }
        AddressSet::of_ranges(refused)
    }

    /// Returns the value for `--allow-from`, or `None` if no short list expresses the rules.
    pub fn allow_list(&self) -> Option<String> {
        let (open, guarded): (Vec<_>, Vec<_>) = AddressSet::families()
            .into_iter()
            .partition(|family| family.intersection(&self.refused).is_empty());
        let mut subnets: Vec<IpNet> = Vec::new();
        for family in guarded {
            subnets.extend(family.without(&self.refused).subnets().take(MAX_SUBNETS + 1));
        }

        // Rules that admit a few subnets of one family are not meant to admit all of the other.
        if subnets.iter().any(|subnet| subnet.prefix_len() <= BROAD_PREFIX_LEN) {
            subnets.extend(open.iter().flat_map(AddressSet::subnets));
        }

        let texts = Vec::from_iter(subnets.iter().map(IpNet::to_string));
        if texts.is_empty() || texts.len() > MAX_SUBNETS {
            return None;
        }
        Some(texts.join(","))
    }

    /// Says what `protection=strict` would change for these ports, if anything.
    pub fn strict_effect(&self) -> Option<String> {
        let chains = format_names(&self.chains);
        let ports = format_names(&self.strict_ports);
        let nodes = format_names(&self.nodes);
        (!self.strict_ports.is_empty()).then(|| format!("the rules in {chains} would apply to {ports} on {nodes}"))
    }

    /// Returns the command that sets the allow list, with a placeholder if there is none to propose.
    pub fn command(&self, service: &Name) -> String {
        format!(
            "netctl service update {service} --allow-from {}",
            self.allow_list().as_deref().unwrap_or("SUBNET")
        )
    }
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports = format_names(&self.ports);
        let nodes = format_names(&self.nodes);
        let chains = format_names(&self.chains);
        if self.are_rules_applied {
            return write!(
                f,
                "rules in {chains} may be meant for {ports} on {nodes}, but match none of its clients. They must name \
                 the published port and not the task's, and not the device docker_gwbridge"
            );
        }

        write!(
            f,
            "every client reaches {ports} on {nodes}, because eBPF bypasses the rules in {chains}"
        )?;
        if !self.is_certain {
            f.write_str(", which may be meant for it")?;
        }
        f.write_str(". The cluster's setting protection=strict makes them hold")?;
        if self.strict_ports != self.ports {
            f.write_str(", if they name the published port and not the task's, and not docker_gwbridge")?;
        }
        if self.is_stricter && self.allow_list().is_some() {
            f.write_str(". This allow list may refuse more than those rules, so check it")?;
        }
        Ok(())
    }
}

/// Whether `guard` is meant for the `published` ports, or for the task's `target` port behind them.
///
/// Both count, because a forwarding rule sees the published port under Swarm's ingress, and otherwise the target.
fn guard_applies(guard: &PortGuard, host: &BypassedRules, published: &PortRange, target: u16) -> bool {
    if guard.proto != published.proto {
        return false;
    }
    if overlaps(guard, published) {
        return true;
    }

    // A rule that drops "all other ports" appears as one guard for each gap between the admitted ports, the first
    // from port 0. A target that merely lies in such a gap was not meant.
    let mut catch_alls = host
        .guards
        .iter()
        .filter(|other| other.proto == published.proto && other.first == 0);
    (guard.first..=guard.last).contains(&target) && catch_alls.all(|catch_all| catch_all.refused != guard.refused)
}

/// Whether the rules of `guard` see the clients of these ports, once the host leads them there.
fn matches_if_applied(guard: &PortGuard, published: &PortRange, target: u16) -> bool {
    let names_target = published.mode == PublishMode::Host && (guard.first..=guard.last).contains(&target);
    guard.proto == published.proto && !guard.names_swarm_bridge && (names_target || overlaps(guard, published))
}

fn overlaps(guard: &PortGuard, published: &PortRange) -> bool {
    guard.first <= published.last && published.first <= guard.last
}

/// Lists the first few names. They may come from another node, so they are truncated and sanitized.
fn format_names(names: &BTreeSet<impl fmt::Display>) -> String {
    let shown = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("{name:.200}")));
    let shown = shown.join(", ").replace(char::is_control, " ");
    and_more(shown, names.len().saturating_sub(MAX_NAMES))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_applied_rule_is_named_only_if_it_matches_no_client() {
        for (port, rule_port, names_swarm_bridge, is_named) in [
            ("8080:80", 8080, false, false),
            ("8080:80", 8080, true, true),
            ("8080:80", 80, false, true),
            ("8080:80,mode=host", 80, false, false),
            ("8080:80", 22, false, false),
        ] {
            let guard = json!({
                "chains": "DOCKER-USER", "proto": "tcp", "first": rule_port, "last": rule_port, "exact": true,
                "refused": [["192.0.2.1", "192.0.2.1"]], "is_applied": true, "names_swarm_bridge": names_swarm_bridge,
            });
            let hosts = [serde_json::from_value(json!({"nodes": ["n1"], "guards": [guard]})).unwrap()];
            let bypass = Bypass::of_ports(&port.parse().unwrap(), &hosts);
            assert_eq!(bypass.is_some(), is_named, "{port} and a rule for {rule_port}");
        }
    }
}

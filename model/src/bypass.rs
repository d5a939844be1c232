//! Warns of firewall rules that seem meant for a service's published ports, but match none of their clients.
//!
//! Such a rule names the task's port, or the device `docker_gwbridge`. Each node with eBPF summarizes its host's
//! forwarding rules as [`PortGuard`]s, and [`Bypass`] matches them against a service's ports.

use std::{collections::BTreeSet, fmt};

use netd_util::text::and_more;

use crate::{
    Name, PortRange, PublishAddress, PublishMode,
    address_set::AddressSet,
    api::{BypassedRules, PortGuard},
    intent::Service,
    spec::PortList,
};

/// A message shows this many names of each list.
const MAX_NAMES: usize = 3;

/// The rules that one service's ports bypass. `Display` names them.
#[derive(Default)]
pub struct Bypass<'a> {
    nodes: BTreeSet<&'a str>,
    chains: BTreeSet<&'a str>,
    ports: BTreeSet<String>,
}

impl<'a> Bypass<'a> {
    /// Like [`Self::of_ports`], but returns `None` for a service whose user has already set an allow list.
    pub fn of_service(service: &Service, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        if !service.spec.allow_from.is_empty() {
            return None;
        }
        Bypass::of_ports(&service.published(), hosts)
    }

    /// Finds the rules on `hosts` that `ports` bypass. Returns `None` if there are none.
    pub fn of_ports(ports: &PortList, hosts: &'a [BypassedRules]) -> Option<Bypass<'a>> {
        let singles = ports.ports.iter().map(|port| (PortRange::of(port), port.target));
        let mappings = singles.chain(ports.ranges.iter().map(|range| (*range, range.first)));

        let mut bypass = Bypass::default();
        for (published, target) in mappings {
            if !matches!(published.on, PublishAddress::Address(address) if address.is_loopback()) {
                hosts.iter().for_each(|host| bypass.add_host(host, &published, target));
            }
        }
        (!bypass.ports.is_empty()).then_some(bypass)
    }

    /// Records the host's rules for these ports, if they name clients whom no matching rule refuses.
    fn add_host(&mut self, host: &'a BypassedRules, published: &PortRange, target: u16) {
        let matching = host
            .guards
            .iter()
            .filter(|guard| matches_clients(guard, published, target));
        let refused = AddressSet::of_ranges(matching.flat_map(|guard| guard.refused.clone()));

        for guard in &host.guards {
            let admitted = AddressSet::of_ranges(guard.refused.clone()).without(&refused);
            if is_meant_for(guard, host, published, target) && !admitted.is_empty() {
                self.chains.insert(&guard.chains);
                self.nodes.extend(host.nodes.iter().map(String::as_str));
                self.ports.insert(published.key().to_string());
            }
        }
    }

    /// Returns the command that guards the ports of `service` without those rules.
    pub fn command(service: &Name) -> String {
        format!("netctl service update {service} --allow-from SUBNET")
    }
}

impl fmt::Display for Bypass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports = format_names(&self.ports);
        let nodes = format_names(&self.nodes);
        let chains = format_names(&self.chains);
        write!(
            f,
            "rules in {chains} may be meant for {ports} on {nodes}, but match none of its clients. They must name \
             the published port and not the task's, and not the device docker_gwbridge"
        )
    }
}

/// Whether `guard` is meant for the `published` ports, or for the task's `target` port behind them.
///
/// Both count, because a forwarding rule sees the published port under Swarm's ingress, and otherwise the target.
fn is_meant_for(guard: &PortGuard, host: &BypassedRules, published: &PortRange, target: u16) -> bool {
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

/// Whether the rules of `guard` see the clients of these ports.
fn matches_clients(guard: &PortGuard, published: &PortRange, target: u16) -> bool {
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
    fn a_rule_is_named_only_if_it_matches_no_client() {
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

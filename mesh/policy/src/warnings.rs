//! Finds likely mistakes in a cluster's policy, and describes them for the user.
//!
//! These are rules that allow nothing, rules that no mode enforces, and services that can be reached past the rules.
//! None of them is an error: a rule may, for example, name a service that does not exist yet.

use std::collections::BTreeSet;

use ipnet::IpNet;
use model::{
    Name, PublishAddress,
    https::PROXY,
    intent::Service,
    spec::PolicyMode::{self, Enforce},
};

use crate::{
    admission, modes,
    party::{is_group, network_containing},
    proxy,
    published::{Audience, published_targets},
    rule::{End, Rule},
    rule_set::{Origin, RuleSet},
};

impl RuleSet<'_> {
    /// Explains why a rule of this set currently allows nothing. Returns `None` if no mistake is found.
    pub fn problem(&self, rule: &Rule) -> Option<String> {
        if self.is_outside(&rule.from) && self.is_outside(&rule.to) {
            return Some("neither end is on a network".to_owned());
        }

        if let End::Range(range) = rule.to
            && is_group(self.intent, range.network())
        {
            return Some(format!(
                "{} is multicast or broadcast, which reaches a whole network; write network:NAME",
                rule.to
            ));
        }

        let from = self.networks_of(&rule.from);
        let to = self.networks_of(&rule.to);
        for (end, networks) in [(&rule.from, &from), (&rule.to, &to)] {
            if networks.is_empty() && !self.is_outside(end) {
                return Some(match end {
                    End::Network(name) => format!("there is no network {name}"),
                    _ => format!("{end} matches no service"),
                });
            }
        }
        let are_apart = !from.is_empty() && !to.is_empty() && from.is_disjoint(&to);
        if are_apart && !proxy::is_routed_port_rule(self.intent, rule) {
            return Some("its ends share no network".to_owned());
        }

        self.find_vip_as_server(rule)
            .or_else(|| self.find_too_wide_client_range(rule, &from, &to))
            .or_else(|| self.find_published_port(rule))
    }

    /// Reports a rule that names a service's virtual address (VIP) instead of the service.
    fn find_vip_as_server(&self, rule: &Rule) -> Option<String> {
        let End::Range(range) = rule.to else { return None };
        let is_single_address = range.prefix_len() == range.max_prefix_len();
        if !is_single_address {
            return None;
        }
        let service = crate::Party::at(self.intent, range.addr(), None).service?;
        Some(format!("{} is a VIP; name its service {service}", rule.to))
    }

    /// Reports a client range that encloses the server's network. Only a range within a network matches tasks.
    fn find_too_wide_client_range(
        &self,
        rule: &Rule,
        client_networks: &BTreeSet<&Name>,
        server_networks: &BTreeSet<&Name>,
    ) -> Option<String> {
        let End::Range(range) = rule.from else { return None };
        let means_any_outside_client = range.prefix_len() == 0;
        let is_within_network = !client_networks.is_empty();
        if means_any_outside_client || is_within_network {
            return None;
        }
        let encloses_network = server_networks
            .iter()
            .any(|network| self.contains_subnet_of(range, network));
        encloses_network
            .then(|| format!("{range} is wider than the network, so it matches no task; write network:NAME"))
    }

    /// Reports a rule that names a published port instead of the port on which the tasks listen.
    fn find_published_port(&self, rule: &Rule) -> Option<String> {
        let End::Service(name) = &rule.to else { return None };
        let service = self.intent.services.get(name)?;
        let mut translated = service
            .networks()
            .flat_map(|network| self.translated_ports(name, network));
        let (published, target) = translated.find(|(published, _)| published.narrowest_ports() == rule.ports)?;
        Some(format!(
            "{0} is a published port; rules name its target, {1}, unless the tasks listen on {0} too",
            published.number, target.number
        ))
    }

    fn contains_subnet_of(&self, range: IpNet, network: &Name) -> bool {
        let network = self.intent.networks.get(network);
        network.is_some_and(|network| network.subnets().any(|subnet| range.contains(&subnet)))
    }

    /// Explains that a rule restricts nothing, if the end that should enforce it has a weaker mode.
    ///
    /// That end is the server. Only for a server outside the networks, which has no mode, it is the client.
    /// The text tells a rule that some guard needs all the same from one that none needs.
    pub fn unenforced(&self, rule: &Rule, origin: &Origin) -> Option<String> {
        // netd writes these rules itself, whether or not the user wants policy.
        if matches!(origin, Origin::Https(_)) {
            return None;
        }

        let clients = self.list_modes(&rule.from, &rule.to, |modes| modes.outward);
        let servers = self.list_modes(&rule.to, &rule.from, |modes| modes.inward);
        let (flag, enforcers) = if self.is_outside(&rule.to) {
            ("policy-out", &clients)
        } else {
            ("policy-in", &servers)
        };
        let (open, mode) = enforcers
            .iter()
            .filter(|(_, mode)| *mode != Enforce)
            .min_by_key(|(_, mode)| *mode)?;

        let is_needed = clients.iter().chain(&servers).any(|(_, mode)| *mode == Enforce);
        let mark = if is_needed {
            "needed, but partly enforced"
        } else {
            "not enforced"
        };
        Some(format!("{mark}: {open} has {flag} {mode}"))
    }

    /// The services or the network that `end` matches, with their mode in one direction on each network on which they
    /// can meet `peer`.
    fn list_modes(&self, end: &End, peer: &End, direction: fn(modes::Modes) -> PolicyMode) -> Vec<(End, PolicyMode)> {
        let peer_networks = self.networks_of(peer);
        let mut networks = self.networks_of(end);
        networks.retain(|network| peer_networks.is_empty() || peer_networks.contains(network));

        let mut found = Vec::new();
        for network in networks {
            if matches!(end, End::Network(_) | End::Range(_)) {
                let modes = modes::of_endpoint(self.intent, None, network, &[]);
                found.push((End::Network(network.clone()), direction(modes)));
            }
            for name in self.selected_services(end) {
                let is_on_network = self
                    .intent
                    .services
                    .get(*name)
                    .is_some_and(|service| service.spec.networks.contains(network));
                if is_on_network {
                    let modes = modes::of_endpoint(self.intent, Some(name), network, &[]);
                    found.push((End::Service((*name).clone()), direction(modes)));
                }
            }
        }
        found
    }

    /// The networks on which `end` matches something.
    fn networks_of(&self, end: &End) -> BTreeSet<&Name> {
        match end {
            End::Network(name) => self
                .intent
                .networks
                .get_key_value(name)
                .map(|(name, _)| name)
                .into_iter()
                .collect(),
            End::Range(range) => network_containing(self.intent, *range).into_iter().collect(),
            _ => self
                .selected_services(end)
                .iter()
                .filter_map(|name| self.intent.services.get(*name))
                .flat_map(|service| &service.spec.networks)
                .collect(),
        }
    }

    /// Lists the ways in which services are more open than their policy suggests.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, service) in &self.intent.services {
            if service.spec.gateway {
                self.warn_of_gateway(name, service, &mut warnings);
            }
            self.warn_of_bypasses(name, service, &mut warnings);
            warn_of_labels(name, service, &mut warnings);
        }
        warnings
    }

    /// Warns of the restricted ports whose targets are open to every client behind a gateway.
    fn warn_of_gateway(&self, gateway_name: &Name, gateway: &Service, warnings: &mut Vec<String>) {
        for (name, service) in &self.intent.services {
            let mut shared = gateway
                .spec
                .networks
                .iter()
                .filter(|network| service.spec.networks.contains(network));
            if name != gateway_name
                && let Some(flags) = shared.find_map(|network| self.flags_to_close_targets(name, service, network))
            {
                warnings.push(format!(
                    "{name} restricts a published port, but every client behind the gateway {gateway_name} reaches \
                     its target; try: netctl service update {name} {flags}"
                ));
            }
        }
    }

    /// The flags that would close the targets of restricted ports on a gateway's network. `None` if they are closed.
    fn flags_to_close_targets(&self, name: &Name, service: &Service, network: &Name) -> Option<&'static str> {
        let mut flags = None;
        let enforces = modes::of_endpoint(self.intent, Some(name), network, &[]).inward == Enforce;
        for target in published_targets(service) {
            match self.audience(service, network, target.on) {
                // A packet does not show at which of a node's addresses it has entered.
                Audience::Everyone if target.on != PublishAddress::All => {
                    return Some("--policy-in enforce --allow-from CIDR");
                }
                Audience::ClusterAnd(_) if !enforces => flags = Some("--policy-in enforce"),
                _ => {}
            }
        }
        flags
    }

    /// Warns of paths on which an enforcing service's traffic is not checked.
    fn warn_of_bypasses(&self, name: &Name, service: &Service, warnings: &mut Vec<String>) {
        let spec = &service.spec;
        let network_modes = Vec::from_iter(
            spec.networks
                .iter()
                .map(|network| modes::of_endpoint(self.intent, Some(name), network, &[])),
        );

        let enforces_inward = network_modes.iter().any(|modes| modes.inward == Enforce);
        let has_open_port = spec.allow_from.is_empty() && published_targets(service).next().is_some();
        // netd's own HTTPS proxy is meant to be reached by every client.
        if enforces_inward && has_open_port && name.as_str() != PROXY {
            warnings.push(format!(
                "{name} publishes a port without --allow-from, so every client from outside its networks reaches it \
                 through a node"
            ));
        }

        let is_on_docker_network = spec.default_bridge.is_some()
            || spec
                .networks
                .iter()
                .any(|network| self.intent.fields.network(network).docker_network.is_some());
        if is_on_docker_network && network_modes.iter().any(|modes| modes.any_enforced()) {
            warnings.push(format!(
                "{name} is also on one of Docker's own networks, where policy does not apply"
            ));
        }
    }
}

/// Warns of policy labels that have no effect.
fn warn_of_labels(name: &Name, service: &Service, warnings: &mut Vec<String>) {
    // Invalid labels count as unset here, and get their own warning below.
    let labelled = crate::labels::parse_modes(&service.spec).unwrap_or_default();
    let effective = modes::of_service(&service.spec);
    if effective.policy_in < labelled.policy_in || effective.policy_out < labelled.policy_out {
        warnings.push(format!(
            "a flag makes {name} more open than its label says; \
             try: netctl service update {name} --policy-in default --policy-out default"
        ));
    }

    // Stored labels may never have been checked.
    if let Err(error) = admission::check_labels(name, &service.spec) {
        warnings.push(format!("{name}: {}", error.message));
    }
}

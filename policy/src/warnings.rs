//! Rules that allow nothing, and ways around the rules.

use std::collections::BTreeSet;

use model::{
    Name,
    https::PROXY,
    spec::PolicyMode::{self, Enforce},
};

use crate::{
    admission, modes,
    party::network_around,
    rule::{End, Rule},
    rule_set::{Origin, RuleSet},
    verdict::{published_targets, translations},
};

impl RuleSet<'_> {
    /// Why a rule of this set allows nothing now.
    pub fn problem(&self, rule: &Rule) -> Option<String> {
        if self.is_outside(&rule.from) && self.is_outside(&rule.to) {
            return Some("neither end is on a network".to_owned());
        }
        let (from, to) = (self.networks_of(&rule.from), self.networks_of(&rule.to));
        for (end, networks) in [(&rule.from, &from), (&rule.to, &to)] {
            match end {
                _ if !networks.is_empty() || self.is_outside(end) => {}
                End::Network(name) => return Some(format!("there is no network {name}")),
                _ => return Some(format!("{end} matches no service")),
            }
        }
        if !from.is_empty() && !to.is_empty() && from.is_disjoint(&to) {
            return Some("its ends share no network".to_owned());
        }
        if let End::Range(range) = rule.to
            && range.prefix_len() == range.max_prefix_len()
            && let Some(service) = crate::Party::at(self.intent, range.addr(), None).service
        {
            return Some(format!("{} is a VIP; name its service {service}", rule.to));
        }
        if let End::Range(range) = rule.from
            && range.prefix_len() > 0
            && from.is_empty()
            && to
                .iter()
                .filter_map(|name| self.intent.networks.get(*name))
                .any(|network| network.subnets().any(|subnet| range.contains(&subnet)))
        {
            return Some(format!(
                "{range} is wider than the network, so it matches no task; write network:NAME"
            ));
        }
        let End::Service(name) = &rule.to else { return None };
        let (published, target) =
            translations(self.intent.services.get(name)?).find(|(published, _)| published.alone() == rule.ports)?;
        Some(format!(
            "{} is a published port; rules name its target, {}",
            published.number, target.number
        ))
    }

    /// Why a rule restricts nothing: the end that should enforce it has a weaker mode.
    ///
    /// That end is the server. Only for a server outside the networks, which has no mode, it is the client.
    pub fn unenforced(&self, rule: &Rule, origin: &Origin) -> Option<String> {
        // netd writes these rules itself, whether or not the user wants policy.
        if matches!(origin, Origin::Https(_)) {
            return None;
        }

        if self.is_outside(&rule.to) {
            let (client, mode) = self.weakest_mode(&rule.from, |modes| modes.outward)?;
            return (mode != Enforce).then(|| format!("not enforced: {client} has policy-out {mode}"));
        }
        let (server, mode) = self.weakest_mode(&rule.to, |modes| modes.inward)?;
        (mode != Enforce).then(|| format!("not enforced: {server} has policy-in {mode}"))
    }

    /// The most open of the services or the network that `end` matches, with its mode in one direction.
    fn weakest_mode(&self, end: &End, direction: fn(modes::Modes) -> PolicyMode) -> Option<(End, PolicyMode)> {
        let mut found = Vec::new();
        for network in self.networks_of(end) {
            if matches!(end, End::Network(_) | End::Range(_)) {
                let modes = modes::of_endpoint(self.intent, None, network, &[]);
                found.push((End::Network(network.clone()), direction(modes)));
            }
            for name in self.services(end) {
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
        found.into_iter().min_by_key(|(_, mode)| *mode)
    }

    fn networks_of(&self, end: &End) -> BTreeSet<&Name> {
        match end {
            End::Network(name) => self
                .intent
                .networks
                .get_key_value(name)
                .map(|(name, _)| name)
                .into_iter()
                .collect(),
            End::Range(range) => network_around(self.intent, *range).into_iter().collect(),
            _ => self
                .services(end)
                .iter()
                .filter_map(|name| self.intent.services.get(*name))
                .flat_map(|service| &service.spec.networks)
                .collect(),
        }
    }

    pub fn warnings(&self) -> Vec<String> {
        let (intent, mut warnings) = (self.intent, Vec::new());
        for (name, service) in &intent.services {
            let spec = &service.spec;
            let all = Vec::from_iter(
                spec.networks
                    .iter()
                    .map(|network| (network, modes::of_endpoint(intent, Some(name), network, &[]))),
            );
            let is_closed = all.iter().any(|(_, modes)| modes.inward == Enforce);
            if is_closed
                && name.as_str() != PROXY
                && spec.traffic.allow_from.is_empty()
                && published_targets(service).next().is_some()
            {
                warnings.push(format!(
                    "{name} publishes a port without --allow-from, so every client and task reaches it through a node"
                ));
            }
            let has_foreign_interface = spec.fields.default_bridge.is_some()
                || spec
                    .networks
                    .iter()
                    .any(|network| intent.fields.network(network).docker_network.is_some());
            if has_foreign_interface && all.iter().any(|(_, modes)| modes.enforce()) {
                warnings.push(format!(
                    "{name} is also on one of Docker's own networks, where policy does not apply"
                ));
            }
            let (labelled, own) = (crate::labels::modes(spec).unwrap_or_default(), modes::of_service(spec));
            if own.policy_in < labelled.policy_in || own.policy_out < labelled.policy_out {
                warnings.push(format!("a flag makes {name} more open than its label says; try: netctl service update {name} --policy-in default --policy-out default"));
            }
            // Release 0.3 has stored such labels unchecked.
            warnings.extend(
                admission::check_labels(name, spec)
                    .err()
                    .map(|e| format!("{name}: {}", e.message)),
            );
        }
        warnings
    }
}

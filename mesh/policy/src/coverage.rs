//! Compares the policy of two specifications or states: which allows something that the other does not.
//!
//! One rule *covers* another if it allows at least the same connections. Where that is in doubt, it does not.

use std::collections::BTreeSet;

use model::{Intent, Name, ServiceSpec, api::PolicyModes, spec::PolicyMode};

use crate::{
    labels, modes,
    party::network_containing,
    rule::{End, Ports, Rule},
    rule_set::{RuleSet, resolve_in_stack, service_ends},
};

/// The connections to a service, or its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    In,
    Out,
}

impl Direction {
    pub const BOTH: [Direction; 2] = [Direction::In, Direction::Out];

    /// The flag that sets the mode.
    pub fn flag(self) -> &'static str {
        match self {
            Direction::In => "--policy-in",
            Direction::Out => "--policy-out",
        }
    }

    pub fn mode_label(self) -> &'static str {
        match self {
            Direction::In => labels::IN,
            Direction::Out => labels::OUT,
        }
    }

    pub fn rule_label(self) -> &'static str {
        match self {
            Direction::In => labels::FROM,
            Direction::Out => labels::TO,
        }
    }

    pub fn select(self, modes: &PolicyModes) -> Option<PolicyMode> {
        match self {
            Direction::In => modes.policy_in,
            Direction::Out => modes.policy_out,
        }
    }

    /// The mode in effect for a task of `spec` on `network`. `spec` need not be stored.
    pub fn mode_on(self, intent: &Intent, spec: &ServiceSpec, network: &Name) -> PolicyMode {
        let modes = modes::of_task(intent, Some(spec), network, &[]);
        match self {
            Direction::In => modes.inward,
            Direction::Out => modes.outward,
        }
    }

    /// The weakest mode that a task of `spec` has on any of its networks.
    pub fn weakest_mode(self, intent: &Intent, spec: &ServiceSpec) -> PolicyMode {
        let modes = spec.networks.iter().map(|network| self.mode_on(intent, spec, network));
        modes.min().unwrap_or(PolicyMode::Off)
    }

    /// Whether a task of `spec` enforces the rules on any of its networks.
    pub fn is_enforced(self, intent: &Intent, spec: &ServiceSpec) -> bool {
        let mut networks = spec.networks.iter();
        networks.any(|network| self.mode_on(intent, spec, network) == PolicyMode::Enforce)
    }
}

/// Whether any network or service of the cluster has the mode `enforce`.
pub fn is_enforced_anywhere(intent: &Intent) -> bool {
    let of_networks = intent
        .fields
        .networks
        .keys()
        .map(|name| modes::of_network(intent, name));
    let of_services = intent.services.values().map(|service| modes::of_service(&service.spec));
    of_networks
        .chain(of_services)
        .any(|modes| modes.policy_in.max(modes.policy_out) == Some(PolicyMode::Enforce))
}

/// Lists the rules of `netctl policy allow` in `after` that no rule of `before` covers.
pub fn added_typed_rules(before: &Intent, after: &Intent) -> Vec<Rule> {
    let texts = after
        .fields
        .cluster
        .policy_rules
        .difference(&before.fields.cluster.policy_rules);
    let mut added = Vec::from_iter(texts.flat_map(|text| Rule::parse(text).unwrap_or_default()));
    if !added.is_empty() {
        let known = RuleSet::new(before).rules;
        added.retain(|rule| !known.iter().any(|(wider, _)| covers_rule(after, wider, rule)));
    }
    added
}

/// Lists the rules in a label of `new` that no rule in the same label of `old` covers.
pub fn added_label_rules(
    intent: &Intent,
    name: &Name,
    direction: Direction,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Vec<Rule> {
    let known = label_rules(intent, name, direction, old);
    let new_rules = label_rules(intent, name, direction, new);
    let added = new_rules
        .difference(&known)
        .filter(|rule| !known.iter().any(|wider| covers_rule(intent, wider, rule)));
    added.cloned().collect()
}

/// Returns a value of the rule label for `direction` that allows only what both specifications allow.
pub fn common_label_entries(
    intent: &Intent,
    name: &Name,
    direction: Direction,
    first: &ServiceSpec,
    second: &ServiceSpec,
) -> String {
    let others = label_rules(intent, name, direction, second);
    let mut entries = BTreeSet::new();
    for rule in label_rules(intent, name, direction, first) {
        for common in others.iter().filter_map(|other| intersect_rules(intent, &rule, other)) {
            let peer = match direction {
                Direction::In => common.from,
                Direction::Out => common.to,
            };
            entries.insert(peer.with_ports(common.ports));
        }
    }
    Vec::from_iter(entries).join(", ")
}

/// Lists the labels of `new` by which a rule gives the service a right that no label of `old` gives it.
pub fn added_selecting_labels(intent: &Intent, old: &ServiceSpec, new: &ServiceSpec) -> Vec<(String, String)> {
    let old_labels = label_ends(old);
    let added = &label_ends(new) - &old_labels;
    if added.is_empty() || !modes::are_used(intent) {
        return Vec::new();
    }

    let rules = RuleSet::new(intent);
    let old_rights = BTreeSet::from_iter(old_labels.iter().flat_map(|end| rights_of(&rules, end)));
    let mut labels = Vec::new();
    for end in added {
        if !rights_of(&rules, &end).is_subset(&old_rights)
            && let End::Label(key, value) = end
        {
            labels.push((key, value));
        }
    }
    labels
}

fn label_ends(spec: &ServiceSpec) -> BTreeSet<End> {
    let keys = spec.labels.keys().chain(spec.run().container_labels.keys());
    keys.filter_map(|key| Some(End::Label(key.clone(), labels::label_value(spec, key)?.to_owned())))
        .collect()
}

/// Returns the direction, the other end and the ports of each rule that names `end`.
fn rights_of(rules: &RuleSet<'_>, end: &End) -> BTreeSet<(Direction, End, Option<Ports>)> {
    let outward = rules
        .rules_from(end)
        .map(|rule| (Direction::Out, rule.to.clone(), rule.ports));
    let inward = rules
        .rules_to(end)
        .map(|rule| (Direction::In, rule.from.clone(), rule.ports));
    outward.chain(inward).collect()
}

/// Returns the rules of one label. An invalid label allows nothing.
fn label_rules(intent: &Intent, name: &Name, direction: Direction, spec: &ServiceSpec) -> BTreeSet<Rule> {
    let resolve = |end| resolve_in_stack(intent, spec, &end).unwrap_or(end);
    let rules = labels::parse_rules_of(&[direction.rule_label()], name, spec, resolve);
    rules.unwrap_or_default().into_iter().collect()
}

fn covers_rule(intent: &Intent, wider: &Rule, rule: &Rule) -> bool {
    intersect_rules(intent, wider, rule).as_ref() == Some(rule)
}

fn intersect_rules(intent: &Intent, first: &Rule, second: &Rule) -> Option<Rule> {
    let ports = match (first.ports, second.ports) {
        (None, ports) | (ports, None) => ports,
        (Some(first), Some(second)) => Some(intersect_ports(first, second)?),
    };
    let from = narrower_end(intent, &first.from, &second.from)?;
    let to = narrower_end(intent, &first.to, &second.to)?;
    Some(Rule {
        from: from.clone(),
        to: to.clone(),
        ports,
    })
}

fn intersect_ports(one: Ports, other: Ports) -> Option<Ports> {
    let common = Ports {
        protocol: one.protocol,
        first: one.first.max(other.first),
        last: one.last.min(other.last),
    };
    (one.protocol == other.protocol && common.first <= common.last).then_some(common)
}

fn narrower_end<'a>(intent: &Intent, first: &'a End, second: &'a End) -> Option<&'a End> {
    if covers_end(intent, first, second) {
        Some(second)
    } else {
        covers_end(intent, second, first).then_some(first)
    }
}

fn covers_end(intent: &Intent, wider: &End, end: &End) -> bool {
    match (wider, end) {
        (End::Outside, End::Nodes) => true,
        (End::Outside, End::Range(range)) => network_containing(intent, *range).is_none(),
        (End::Network(network), End::Range(range)) => network_containing(intent, *range) == Some(network),
        (End::Range(wider), End::Range(range)) => {
            wider.contains(range) && network_containing(intent, *wider) == network_containing(intent, *range)
        }
        (End::Network(network), End::Service(name)) => intent
            .services
            .get(name)
            .is_some_and(|service| service.spec.networks.contains(network)),
        (End::Stack(_) | End::Label(..), End::Service(name)) => {
            let service = intent.services.get(name);
            service.is_some_and(|service| service_ends(name, &service.spec).any(|own| own == *wider))
        }
        _ => wider == end,
    }
}

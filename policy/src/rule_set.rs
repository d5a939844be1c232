//! All rules of a cluster, indexed by their ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use model::{Intent, Name, Proto, ServiceSpec, https::PROXY};

use crate::{
    labels,
    party::{Party, network_around, widening},
    rule::{End, Port, Rule},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Typed,
    Label(Name),
    Https(Name),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Typed => f.write_str("netctl"),
            Origin::Label(service) => write!(f, "label of {service}"),
            Origin::Https(service) => write!(f, "https of {service}"),
        }
    }
}

pub struct RuleSet<'a> {
    pub(crate) intent: &'a Intent,
    /// Sorted. A rule appears once for each origin.
    pub rules: Vec<(Rule, Origin)>,
    /// Positions in `rules`, by their `to`.
    by_destination: BTreeMap<End, Vec<usize>>,
    /// The services that each name, label and stack of a rule selects.
    selected: BTreeMap<End, Vec<&'a Name>>,
}

impl<'a> RuleSet<'a> {
    pub fn new(intent: &'a Intent) -> Self {
        let typed = intent
            .fields
            .cluster
            .policy_rules
            .iter()
            .flat_map(|text| Rule::parse(text).unwrap_or_default());
        let mut rules = Vec::from_iter(typed.map(|rule| (rule, Origin::Typed)));
        for (name, service) in &intent.services {
            let labelled = labels::rules(name, &service.spec, |end| {
                in_stack(intent, &service.spec, &end).unwrap_or(end)
            });
            rules.extend(
                labelled
                    .unwrap_or_default()
                    .into_iter()
                    .map(|rule| (rule, Origin::Label(name.clone()))),
            );
            for route in service.spec.fields.https.values() {
                let rule = |from| Rule {
                    from,
                    to: End::Service(name.clone()),
                    ports: Port::new(Proto::Tcp, route.port).alone(),
                };
                rules.extend(PROXY.parse().map(|proxy| (rule(proxy), Origin::Https(name.clone()))));
            }
        }
        rules.sort_by(|a, b| a.0.cmp(&b.0));
        rules.dedup();
        let mut set = RuleSet {
            intent,
            rules,
            by_destination: BTreeMap::new(),
            selected: BTreeMap::new(),
        };
        for (at, (rule, _)) in set.rules.iter().enumerate() {
            set.by_destination.entry(rule.to.clone()).or_default().push(at);
        }
        for (name, service) in &intent.services {
            for end in selectors(name, &service.spec) {
                if set.names(&end) {
                    set.selected.entry(end).or_default().push(name);
                }
            }
        }
        set
    }

    fn names(&self, end: &End) -> bool {
        self.by_destination.contains_key(end) || self.leaving(end).next().is_some()
    }

    pub(crate) fn leaving(&self, end: &End) -> impl Iterator<Item = &Rule> {
        let first = self.rules.partition_point(|(rule, _)| rule.from < *end);
        self.rules[first..]
            .iter()
            .map(|(rule, _)| rule)
            .take_while(move |rule| rule.from == *end)
    }

    pub(crate) fn arriving(&self, end: &End) -> impl Iterator<Item = &Rule> {
        self.by_destination
            .get(end)
            .into_iter()
            .flatten()
            .map(|at| &self.rules[*at].0)
    }

    pub(crate) fn between(&self, from: &End, to: &End) -> &[(Rule, Origin)] {
        let rest = &self.rules[self
            .rules
            .partition_point(|(rule, _)| (&rule.from, &rule.to) < (from, to))..];
        &rest[..rest.partition_point(|(rule, _)| (&rule.from, &rule.to) == (from, to))]
    }

    pub(crate) fn services(&self, end: &End) -> &[&'a Name] {
        self.selected.get(end).map_or(&[], Vec::as_slice)
    }

    /// The ends of rules that match a party.
    pub(crate) fn ends(&self, party: &Party) -> BTreeSet<End> {
        let service = party
            .service
            .as_ref()
            .and_then(|name| self.intent.services.get_key_value(name));
        let of_service = service
            .into_iter()
            .flat_map(|(name, service)| selectors(name, &service.spec));
        let ranges = party.addresses.iter().flat_map(|address| widening((*address).into()));
        let ranges = ranges.filter(|range| {
            self.names(&End::Range(*range)) && network_around(self.intent, *range) == party.network.as_ref()
        });
        let zone = party.network.clone().map_or(End::Outside, End::Network);
        of_service
            .chain([zone])
            .chain(party.is_node.then_some(End::Nodes))
            .filter(|end| self.names(end))
            .chain(ranges.map(End::Range))
            .collect()
    }

    pub(crate) fn is_outside(&self, end: &End) -> bool {
        match end {
            End::Range(range) => network_around(self.intent, *range).is_none(),
            end => matches!(end, End::Nodes | End::Outside),
        }
    }

    /// Whether a party has any use for foreign names.
    pub fn leads_outside(&self, party: &Party) -> bool {
        self.ends(party)
            .iter()
            .any(|end| self.leaving(end).any(|rule| self.is_outside(&rule.to)))
    }
}

fn selectors(name: &Name, spec: &ServiceSpec) -> impl Iterator<Item = End> {
    let of_containers = spec
        .run()
        .container_labels
        .iter()
        .filter(|(key, _)| !spec.labels.contains_key(*key));
    let all = spec
        .labels
        .iter()
        .chain(of_containers)
        .filter(|(key, _)| !key.starts_with("netd."));
    all.map(|(key, value)| End::Label(key.clone(), value.clone()))
        .chain(labels::stack(spec).map(End::Stack))
        .chain([End::Service(name.clone())])
}

/// The stack's own service or network of that name.
fn in_stack(intent: &Intent, spec: &ServiceSpec, end: &End) -> Option<End> {
    let own = |name| format!("{}_{name}", labels::stack(spec)?).parse::<Name>().ok();
    match end {
        End::Service(name) => own(name)
            .filter(|own| intent.services.contains_key(own))
            .map(End::Service),
        End::Network(name) => own(name)
            .filter(|own| intent.networks.contains_key(own))
            .map(End::Network),
        _ => None,
    }
}

//! Collects all rules of a cluster, and indexes them by their ends.
//!
//! A rule's two [`End`]s are patterns for its client and its server. To judge a connection, callers find the ends
//! that match each [`Party`], and then the rules between those. The set is built from the *intent*, the cluster's
//! stored configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use model::{Intent, Name, ServiceSpec, intent::Service, kept_ports::KeptPorts, port_hosts::PortHosts};

use crate::{
    labels,
    party::{ClientFacts, Party, enclosing_ranges, network_containing},
    proxy,
    rule::{End, Rule},
};

/// Where a rule comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The user has added it with `netctl policy allow`.
    Typed,
    /// It is in a label of this service.
    Label(Name),
    /// It lets netd's HTTPS proxy reach this service.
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

/// The rules of a cluster at one moment.
pub struct RuleSet<'a> {
    pub(crate) intent: &'a Intent,
    /// Sorted. A rule appears once for each origin.
    pub rules: Vec<(Rule, Origin)>,
    /// Positions in `rules`, by their `to`.
    by_destination: BTreeMap<End, Vec<usize>>,
    /// The services that each name, label and stack of a rule selects.
    selected: BTreeMap<End, Vec<&'a Name>>,
    /// The networks on which a service forwards for outside clients.
    pub(crate) gateway_networks: BTreeSet<&'a Name>,
    pub(crate) kept_ports: KeptPorts,
    /// Addresses of nodes besides those in the intent.
    pub(crate) further_node_addresses: BTreeSet<IpAddr>,
    pub(crate) port_hosts: PortHosts,
    pub(crate) client_facts: ClientFacts,
}

impl<'a> RuleSet<'a> {
    /// Collects the rules of all origins.
    ///
    /// Texts and labels that do not parse are skipped, and so allow nothing. The API rejects new ones, but
    /// stored labels may be unchecked. [`Self::warnings`] reports those.
    pub fn new(intent: &'a Intent) -> Self {
        let typed = intent
            .fields
            .cluster
            .policy_rules
            .iter()
            .flat_map(|text| Rule::parse(text).unwrap_or_default());
        let mut rules = Vec::from_iter(typed.map(|rule| (rule, Origin::Typed)));
        for (name, service) in &intent.services {
            add_service_rules(&mut rules, intent, name, service);
        }
        rules.sort_by(|(a, _), (b, _)| a.cmp(b));
        rules.dedup();

        let gateways = intent.services.values().filter(|service| service.spec.gateway);
        let mut set = RuleSet {
            intent,
            rules,
            by_destination: BTreeMap::new(),
            selected: BTreeMap::new(),
            gateway_networks: gateways.flat_map(|service| service.networks()).collect(),
            kept_ports: KeptPorts::new(),
            further_node_addresses: BTreeSet::new(),
            port_hosts: PortHosts::default(),
            client_facts: ClientFacts::default(),
        };
        for (index, (rule, _)) in set.rules.iter().enumerate() {
            set.by_destination.entry(rule.to.clone()).or_default().push(index);
        }
        for (name, service) in &intent.services {
            for end in service_ends(name, &service.spec) {
                if set.is_in_any_rule(&end) {
                    set.selected.entry(end).or_default().push(name);
                }
            }
        }
        set
    }

    /// Names the published ports that VIPs do not translate. Whatever concerns a port of a VIP needs them.
    #[must_use]
    pub fn with_kept_ports(self, kept_ports: KeptPorts) -> Self {
        RuleSet { kept_ports, ..self }
    }

    /// Says where published ports answer. Whatever concerns [calls](crate::calls) at an address needs that.
    #[must_use]
    pub fn with_port_hosts(self, port_hosts: PortHosts) -> Self {
        RuleSet { port_hosts, ..self }
    }

    /// Describes the client of the question for [`Self::check`].
    #[must_use]
    pub fn with_client_facts(self, client_facts: ClientFacts) -> Self {
        RuleSet { client_facts, ..self }
    }

    /// Lets `nodes` also match servers at these addresses. The intent has only the one by which each node has joined.
    #[must_use]
    pub fn with_node_addresses(mut self, addresses: BTreeSet<IpAddr>) -> Self {
        self.further_node_addresses = addresses;
        self
    }

    /// Marks a connection's server as a node if it has an address of [`Self::with_node_addresses`].
    ///
    /// That does not hold for clients: a stranger may have the same private address as a far node's second device.
    pub fn identify_server(&self, mut server: Party) -> Party {
        server.is_node |= server
            .addresses
            .iter()
            .any(|address| self.further_node_addresses.contains(address));
        server
    }

    fn is_in_any_rule(&self, end: &End) -> bool {
        self.by_destination.contains_key(end) || self.rules_from(end).next().is_some()
    }

    /// The rules whose client is exactly `end`.
    pub(crate) fn rules_from(&self, end: &End) -> impl Iterator<Item = &Rule> {
        let first = self.rules.partition_point(|(rule, _)| rule.from < *end);
        self.rules[first..]
            .iter()
            .map(|(rule, _)| rule)
            .take_while(move |rule| rule.from == *end)
    }

    /// The rules whose server is exactly `end`.
    pub(crate) fn rules_to(&self, end: &End) -> impl Iterator<Item = &Rule> {
        self.by_destination
            .get(end)
            .into_iter()
            .flatten()
            .map(|index| &self.rules[*index].0)
    }

    /// The rules that have exactly these two ends.
    pub(crate) fn rules_between(&self, from: &End, to: &End) -> &[(Rule, Origin)] {
        let first = self
            .rules
            .partition_point(|(rule, _)| (&rule.from, &rule.to) < (from, to));
        let rest = &self.rules[first..];
        &rest[..rest.partition_point(|(rule, _)| (&rule.from, &rule.to) == (from, to))]
    }

    pub(crate) fn service_of(&self, party: &Party) -> Option<&'a Service> {
        self.intent.services.get(party.service.as_ref()?)
    }

    /// The services that the end of a rule selects by name, label or stack.
    pub(crate) fn selected_services(&self, end: &End) -> &[&'a Name] {
        self.selected.get(end).map_or(&[], Vec::as_slice)
    }

    /// The ends of rules that match a party.
    pub(crate) fn matching_ends(&self, party: &Party) -> BTreeSet<End> {
        let mut ends = BTreeSet::new();
        if let Some(name) = &party.service
            && let Some(service) = self.service_of(party)
        {
            ends.extend(service_ends(name, &service.spec));
        }
        ends.insert(party.network.clone().map_or(End::Outside, End::Network));
        if party.is_node {
            ends.insert(End::Nodes);
        }
        ends.retain(|end| self.is_in_any_rule(end));

        // A range matches a party on a network only if it lies within that network.
        for range in party
            .addresses
            .iter()
            .flat_map(|address| enclosing_ranges((*address).into()))
        {
            let end = End::Range(range);
            if self.is_in_any_rule(&end) && network_containing(self.intent, range) == party.network.as_ref() {
                ends.insert(end);
            }
        }
        ends
    }

    /// Whether `end` matches only addresses outside the overlay networks.
    pub(crate) fn is_outside(&self, end: &End) -> bool {
        match end {
            End::Range(range) => network_containing(self.intent, *range).is_none(),
            end => matches!(end, End::Nodes | End::Outside),
        }
    }

    /// Whether a rule lets `party` reach some address outside the networks. If not, it needs no external DNS names.
    pub fn leads_outside(&self, party: &Party) -> bool {
        self.matching_ends(party)
            .iter()
            .any(|end| self.rules_from(end).any(|rule| self.is_outside(&rule.to)))
    }
}

/// Adds the rules in a service's labels, and those that let the HTTPS proxy reach it.
fn add_service_rules(rules: &mut Vec<(Rule, Origin)>, intent: &Intent, name: &Name, service: &Service) {
    let spec = &service.spec;
    let labelled = labels::parse_rules(name, spec, |end| resolve_in_stack(intent, spec, &end).unwrap_or(end));
    for rule in labelled.unwrap_or_default() {
        rules.push((rule, Origin::Label(name.clone())));
    }

    for rule in proxy::rules(intent, name, service) {
        rules.push((rule, Origin::Https(name.clone())));
    }
}

/// All ends that match a service: its name, its stack, and its and its containers' labels other than netd's own.
pub(crate) fn service_ends(name: &Name, spec: &ServiceSpec) -> impl Iterator<Item = End> {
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

/// Resolves a short name in a service's label, such as `db`, to `STACK_db` if the stack has that service or network.
pub(crate) fn resolve_in_stack(intent: &Intent, spec: &ServiceSpec, end: &End) -> Option<End> {
    let prefixed = |name| format!("{}_{name}", labels::stack(spec)?).parse::<Name>().ok();
    match end {
        End::Service(name) => prefixed(name)
            .filter(|prefixed| intent.services.contains_key(prefixed))
            .map(End::Service),
        End::Network(name) => prefixed(name)
            .filter(|prefixed| intent.networks.contains_key(prefixed))
            .map(End::Network),
        _ => None,
    }
}

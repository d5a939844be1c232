//! Finds the published ports by which tasks get past policy, unless the cluster has `protection=strict`.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, ServiceSpec,
    intent::PublishedPort,
    problem::{Cause, Problem, Subject},
    spec::PolicyMode,
};

use crate::{
    calls::{Publication, guarded_publications, sides_of},
    identity, modes,
    party::Party,
    rule_set::RuleSet,
};

/// The command that closes these ways.
pub(crate) const STRICT_COMMAND: &str = "netctl cluster update protection=strict";

/// So many services get a warning of their own.
const MAX_WARNINGS: usize = 5;

/// A published port that leads tasks to a target which policy denies them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bypass {
    pub server: Name,
    /// The published port or range, such as `8080/tcp`.
    pub port: String,
    /// The services that lack a rule.
    pub clients: Vec<Name>,
}

impl Bypass {
    fn to_problem(&self) -> Problem {
        let Bypass { server, port, clients } = self;
        let clients = match clients.as_slice() {
            [] => "its neighbours".to_owned(),
            [only] => only.to_string(),
            [first, second] => format!("{first} and {second}"),
            [first, others @ ..] => format!("{first} and {} other services", others.len()),
        };
        let message = format!(
            "the published port {port} of {server} is a way past its policy: {clients} can call it at another node \
             without a rule"
        );
        Problem::new(message, STRICT_COMMAND).about_service(server)
    }
}

impl RuleSet<'_> {
    /// Lists the calls between services that pass now, and that `protection=strict` would refuse.
    pub fn bypasses(&self) -> Vec<Bypass> {
        self.find_bypasses(|_, _| true, usize::MAX)
    }

    /// Looks only at the pairs of client and server that `is_wanted` accepts, and stops after `max_servers`.
    fn find_bypasses(&self, is_wanted: impl Fn(&Name, &Name) -> bool, max_servers: usize) -> Vec<Bypass> {
        let mut members = BTreeMap::<&Name, Vec<&Name>>::new();
        let mut sides = BTreeMap::new();
        for (name, service) in &self.intent.services {
            sides.insert(name, sides_of(name, service));
            for network in service.networks() {
                members.entry(network).or_default().push(name);
            }
        }

        let mut bypasses = Vec::new();
        let mut servers = BTreeSet::new();
        for server in guarded_publications(self.intent).filter(|server| self.admits_unjudged_calls(*server)) {
            if servers.len() == max_servers {
                break;
            }

            // A port that is open to whole networks needs no look at each neighbour.
            let mut parts = self.split_by_rules(server);
            parts.retain(|part| {
                let strangers = server.service.networks().map(Party::on_network);
                strangers
                    .filter_map(|stranger| self.judge_at_target(&stranger, *part))
                    .any(|verdict| !verdict.passes())
            });
            if parts.is_empty() {
                continue;
            }

            let neighbours = server.service.networks().filter_map(|network| members.get(network));
            let mut clients: BTreeSet<&Name> = neighbours.flatten().copied().collect();
            clients.retain(|client| {
                is_wanted(client, server.name) && parts.iter().any(|part| self.gets_past(&sides[client], *part))
            });

            if !clients.is_empty() {
                servers.insert(server.name);
                bypasses.push(Bypass {
                    server: server.name.clone(),
                    port: server.ports.key(),
                    clients: clients.into_iter().cloned().collect(),
                });
            }
        }
        bypasses
    }

    /// Whether the outward mode of `side` may let it call the port at some node.
    pub(crate) fn may_call(&self, side: &Party, server: Publication<'_>) -> bool {
        let ends = self.matching_ends(side);
        let mut ways_out = ends
            .iter()
            .flat_map(|end| self.rules_from(end))
            .filter(|rule| self.is_outside(&rule.to));
        side.modes(self.intent).outward != PolicyMode::Enforce
            || ways_out.any(|rule| {
                rule.ports.is_none_or(|ports| {
                    ports.protocol == server.target.protocol
                        && ports.first <= server.ports.last
                        && server.ports.first <= ports.last
                })
            })
    }

    /// Whether a task with these `sides` can call a port whose target policy denies it.
    fn gets_past(&self, sides: &[Party], server: Publication<'_>) -> bool {
        self.judge_call(sides, server).is_some_and(|verdict| !verdict.passes())
            && sides
                .iter()
                .any(|side| !self.is_on_internal_network(side) && self.may_call(side, server))
    }

    /// Whether nothing judges the tasks that call this port at another node. An allow list without a node stops them.
    pub(crate) fn admits_unjudged_calls(&self, server: Publication<'_>) -> bool {
        let allow_list = &server.service.spec.traffic.allow_from;
        let mut sources = identity::node_addresses(self.intent).chain(self.further_node_addresses.iter().copied());
        !self.intent.fields.cluster.strict_protection
            && (allow_list.is_empty() || sources.any(|source| allow_list.iter().any(|range| range.contains(&source))))
    }
}

/// Warns of the first few services that have a [`Bypass`].
pub fn all_bypass_warnings(intent: &Intent) -> Vec<Problem> {
    describe_bypasses(intent, |_, _| true)
}

/// The warnings in which the service `name` is the client or the server, once `spec` is stored.
pub fn bypass_warnings(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<Problem> {
    let mut service = intent.services.get(name).cloned().unwrap_or_default();
    service.spec = spec.clone();
    if service.spec.networks.is_empty() {
        service.spec.networks.extend("default".parse::<Name>());
    }

    // An automatic port has no number until the log has chosen one.
    service.ports.retain(|_, port| port.auto);
    for &spec in spec.publish.iter().filter(|port| port.published != 0) {
        service.ports.insert(
            spec.key(),
            PublishedPort {
                spec,
                auto: false,
                mark: 0,
            },
        );
    }

    let mut next = intent.clone();
    next.services.insert(name.clone(), service);
    describe_bypasses(&next, |client, server| client == name || server == name)
}

fn describe_bypasses(intent: &Intent, is_wanted: impl Fn(&Name, &Name) -> bool) -> Vec<Problem> {
    if intent.fields.cluster.strict_protection || !modes::are_used(intent) {
        return Vec::new();
    }

    let mut bypasses = RuleSet::new(intent).find_bypasses(is_wanted, MAX_WARNINGS + 1);
    bypasses.dedup_by(|next, first| next.server == first.server);

    let mut warnings = Vec::from_iter(bypasses.iter().take(MAX_WARNINGS).map(Bypass::to_problem));
    if bypasses.len() > MAX_WARNINGS {
        warnings.push(
            Problem::new(
                "the published ports of further services are ways past policy too",
                "netctl doctor",
            )
            .about(Subject::Cluster),
        );
    }
    warnings
        .into_iter()
        .map(|warning| warning.caused_by(Cause::Policy).into_warning())
        .collect()
}

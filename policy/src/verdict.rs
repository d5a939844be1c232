//! Judges one connection.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use model::{intent::Service, spec::PolicyMode};

use crate::{
    party::Party,
    rule::{End, Port, Ports, Rule},
    rule_set::RuleSet,
};

/// Why a connection is allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Permit {
    Rule(Rule),
    /// A published port hides its caller, so its target is open to all that is not on the network.
    Published,
    /// `allow_link_local` names the address.
    LinkLocal,
}

impl fmt::Display for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Permit::Rule(rule) => write!(f, "the rule \"{rule}\""),
            Permit::Published => f.write_str("its published port"),
            Permit::LinkLocal => f.write_str("--allow-link-local"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub permit: Option<Permit>,
    /// The client's mode.
    pub outward: PolicyMode,
    /// The server's mode.
    pub inward: PolicyMode,
    /// The narrowest rule for the connection.
    pub needed: Rule,
}

impl Verdict {
    pub fn passes(&self) -> bool {
        self.permit.is_some() || self.outward.max(self.inward) != PolicyMode::Enforce
    }
}

impl RuleSet<'_> {
    /// `port` is the one on which the server listens.
    pub fn judge(&self, from: &Party, to: &Party, port: Port) -> Verdict {
        let service = |party: &Party| self.intent.services.get(party.service.as_ref()?);
        let is_opened = |client: &Service| {
            client
                .spec
                .fields
                .allow_link_local
                .iter()
                .any(|open| to.addresses.contains(&IpAddr::V4(*open)))
        };
        let permit = if from.network != to.network
            && service(to).is_some_and(|server| published_targets(server).any(|ports| ports.contain(port)))
        {
            Some(Permit::Published)
        } else if service(from).is_some_and(is_opened) {
            Some(Permit::LinkLocal)
        } else {
            self.find(&self.ends(from), &self.ends(to), port)
                .cloned()
                .map(Permit::Rule)
        };
        Verdict {
            permit,
            outward: from.modes(self.intent).outward,
            inward: to.modes(self.intent).inward,
            needed: Rule {
                from: from.end(),
                to: to.end(),
                ports: port.alone(),
            },
        }
    }

    pub(crate) fn find(&self, from: &BTreeSet<End>, to: &BTreeSet<End>, port: Port) -> Option<&Rule> {
        let between = from
            .iter()
            .flat_map(|from| to.iter().flat_map(|to| self.between(from, to)));
        between.map(|(rule, _)| rule).find(|rule| rule.covers(port))
    }
}

/// During an update, the old tasks keep the old targets.
pub(crate) fn published_targets(service: &Service) -> impl Iterator<Item = Ports> {
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
    let single = service.ports.values().flat_map(move |port| {
        let targets = service
            .targets_before(port)
            .filter(move |_| is_updating)
            .chain([port.spec.target]);
        targets.filter_map(|target| Port::new(port.spec.proto, target).alone())
    });
    single.chain(service.spec.fields.port_ranges.iter().map(|range| Ports {
        protocol: range.proto.number(),
        first: range.first,
        last: range.last,
    }))
}

/// The ports of a service's VIPs that lead to another port of its tasks, each with that one.
pub(crate) fn translations(service: &Service) -> impl Iterator<Item = (Port, Port)> {
    let ports = service
        .ports
        .values()
        .map(|port| port.spec)
        .filter(|port| port.published != port.target && port.mode != model::PublishMode::Host);
    ports.map(|port| {
        (
            Port::new(port.proto, port.published),
            Port::new(port.proto, port.target),
        )
    })
}

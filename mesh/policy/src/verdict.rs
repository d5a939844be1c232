//! Judges one connection by the rules, as the kernel's policy program would.
//!
//! `netctl policy check`, `learn` and `trace` use the verdict to explain why traffic passes or is denied. A property
//! test keeps it equal to the result of the maps that [`crate::lower`] builds.

use std::{collections::BTreeSet, fmt};

use model::{Name, PublishMode, kept_ports::KeptPort, spec::PolicyMode};

use crate::{
    party::Party,
    published::published_targets,
    rule::{End, Port, Rule},
    rule_set::RuleSet,
};

/// Why a connection is allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Permit {
    Rule(Rule),
    /// The port is the target of a published one. That hides the client, so peers outside the network need no rule.
    Published,
    /// The client's service has opened this link-local address with `--allow-link-local`.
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

/// The result of judging a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Why it is allowed, or `None` if nothing allows it.
    pub permit: Option<Permit>,
    /// The client's mode.
    pub outward: PolicyMode,
    /// The server's mode.
    pub inward: PolicyMode,
    /// The narrowest rule that would allow the connection.
    pub needed: Rule,
}

impl Verdict {
    /// Whether the connection is allowed, or neither side enforces its policy.
    pub fn passes(&self) -> bool {
        self.permit.is_some() || self.outward.max(self.inward) != PolicyMode::Enforce
    }
}

impl RuleSet<'_> {
    /// Judges a connection. `port` is the one on which the server listens, not a published one.
    pub fn judge(&self, from: &Party, to: &Party, port: Port) -> Verdict {
        // A packet to a group needs a rule for the whole network to leave. Each receiver judges its own copy.
        if to.is_group_of(self.intent, from) {
            let everyone = Party {
                network: from.network.clone(),
                ..Party::default()
            };
            return Verdict {
                inward: PolicyMode::Off,
                ..self.judge(from, &everyone, port)
            };
        }

        Verdict {
            permit: self.find_permit(from, to, port),
            outward: from.modes(self.intent).outward,
            inward: to.modes(self.intent).inward,
            needed: Rule {
                from: from.end(),
                to: to.end(),
                ports: port.narrowest_ports(),
            },
        }
    }

    fn find_permit(&self, from: &Party, to: &Party, port: Port) -> Option<Permit> {
        if from.network != to.network
            && let Some(server) = self.service_of(to)
        {
            let mut targets = published_targets(server).filter(|target| target.ports.contains(port));
            let network = to.network.as_ref();
            if targets
                .any(|target| network.is_none_or(|network| self.audience(server, network, target.on).includes(from)))
            {
                return Some(Permit::Published);
            }
        }

        if let Some(client) = self.service_of(from) {
            let mut opened = model::link_local::opened(&client.spec);
            if opened.any(|address| to.addresses.contains(&address)) {
                return Some(Permit::LinkLocal);
            }
        }

        let rule = self.find_rule(&self.matching_ends(from), &self.matching_ends(to), port)?;
        Some(Permit::Rule(rule.clone()))
    }

    /// Finds the first rule that leads from one of the ends `from` to one of `to`, and covers `port`.
    pub(crate) fn find_rule(&self, from: &BTreeSet<End>, to: &BTreeSet<End>, port: Port) -> Option<&Rule> {
        let between = from
            .iter()
            .flat_map(|from| to.iter().flat_map(|to| self.rules_between(from, to)));
        between.map(|(rule, _)| rule).find(|rule| rule.covers(port))
    }

    /// The pairs of port and target port that differ, at the virtual address (VIP) of a service on one network.
    pub(crate) fn translated_ports(&self, name: &Name, network: &Name) -> Vec<(Port, Port)> {
        let Some((service, network)) = self.intent.services.get(name).zip(self.intent.networks.get(network)) else {
            return Vec::new();
        };

        let mut pairs = Vec::new();
        for port in service.ports.values().map(|port| port.spec) {
            if port.published == port.target || port.mode == PublishMode::Host {
                continue;
            }
            let as_kept = KeptPort {
                service: name.clone(),
                vni: network.vni,
                proto: port.proto,
                number: port.published,
            };
            if !self.kept_ports.contains(&as_kept) {
                pairs.push((
                    Port::new(port.proto, port.published),
                    Port::new(port.proto, port.target),
                ));
            }
        }
        pairs
    }

    /// The port at which a connection to `port` of the VIP of `server` reaches its tasks.
    pub(crate) fn port_behind_vip(&self, server: &Party, port: Port) -> Port {
        let Some((name, network)) = server.service.as_ref().zip(server.network.as_ref()) else {
            return port;
        };
        let mut translated = self.translated_ports(name, network).into_iter();
        translated
            .find(|(published, _)| *published == port)
            .map_or(port, |(_, target)| target)
    }
}

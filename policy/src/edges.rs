//! Names the traffic that the kernel has counted, and finds the rules that it lacks.

use std::{collections::BTreeMap, net::IpAddr};

use ebpf_abi::{
    Addr,
    policy::{EdgeCounts, EdgeKey, HERE, IN, NO_RULE, NODES, OUTSIDE, PUBLISHED, VIP},
};
use model::{Intent, Name, api::PolicyEdge};

use crate::{
    identity,
    party::Party,
    rule::{Port, Rule},
    rule_set::RuleSet,
    verdict::{Permit, translations},
};

/// Stands in [`PolicyEdge::rule`].
const PUBLISHED_WORD: &str = "published";

/// The kernel has only the hash of a name.
const REMOVED: &str = "a-removed-service";

pub fn seconds(ticks: u64) -> u64 {
    (ticks << 30) / 1_000_000_000
}

struct Names<'a> {
    set: &'a RuleSet<'a>,
    services: BTreeMap<u64, &'a Name>,
    networks: BTreeMap<u64, &'a Name>,
    rules: BTreeMap<u64, &'a Rule>,
}

/// Leaves out the counters of removed networks and rules. `now` is in the kernel's ticks.
pub fn name(intent: &Intent, counters: &[(EdgeKey, EdgeCounts)], now: u64) -> Vec<PolicyEdge> {
    let set = &RuleSet::new(intent);
    let names = Names {
        set,
        services: intent.services.keys().map(|name| (identity::of(name), name)).collect(),
        networks: intent
            .networks
            .keys()
            .map(|name| (identity::of_network(name), name))
            .collect(),
        rules: set.rules.iter().map(|(rule, _)| (identity::of(rule), rule)).collect(),
    };
    merge(counters.iter().filter_map(|(key, counts)| {
        let mut edge = names.edge(key)?;
        // These passed before their rule existed, and are no hits of it.
        let passed = if key.rule == NO_RULE && edge.rule.is_some() {
            0
        } else {
            counts.passed
        };
        if key.direction == IN {
            (edge.passed_in, edge.denied_in) = (passed, counts.denied);
        } else {
            (edge.passed_out, edge.denied_out) = (passed, counts.denied);
        }
        edge.idle_s = seconds(now.saturating_sub(counts.last_seen));
        Some(edge)
    }))
}

impl Names<'_> {
    fn party(&self, identity: u64, network: &Name) -> Option<Party> {
        Some(
            match (identity, self.services.get(&identity), self.networks.get(&identity)) {
                (HERE | NODES, ..) => Party {
                    is_node: true,
                    ..Party::default()
                },
                (OUTSIDE, ..) => Party::default(),
                (_, Some(service), _) => Party::of_service(service, network),
                (_, _, Some(zone)) => Party {
                    network: Some((*zone).clone()),
                    ..Party::default()
                },
                _ => match identity::address_in(identity) {
                    Some(address) => Party::at(self.set.intent, address.into(), None),
                    None => Party::of_service(&REMOVED.parse().ok()?, network),
                },
            },
        )
    }

    fn edge(&self, key: &EdgeKey) -> Option<PolicyEdge> {
        let network = *self.networks.get(&key.zone)?;
        let (own, mut peer) = (
            self.party(key.identity, network)?,
            self.party(key.peer & !VIP, network)?,
        );
        let address = IpAddr::from(Addr { w: key.address }.octets()).to_canonical();
        // No rule would carry these.
        if address.is_multicast() || matches!(address, IpAddr::V4(v4) if v4.is_broadcast() || v4.is_link_local()) {
            return None;
        }
        if key.address != [0; 4] {
            peer.addresses.push(address);
        } else if key.rule == NO_RULE && key.peer == OUTSIDE {
            return None;
        }
        let (from, to) = if key.direction == IN { (peer, own) } else { (own, peer) };
        let mut edge = PolicyEdge {
            from: from.end().to_string(),
            to: to.end().to_string(),
            networks: [network.clone()].into(),
            ..PolicyEdge::default()
        };
        let is_removed = edge.from == REMOVED || edge.to == REMOVED;
        let ports = match key.rule {
            PUBLISHED => {
                edge.rule = Some(PUBLISHED_WORD.to_owned());
                None
            }
            NO_RULE => {
                let verdict = self.set.judge(&from, &to, self.target(key, &to));
                edge.blocked = !verdict.passes();
                match verdict.permit {
                    Some(Permit::Rule(rule)) => edge.rule = Some(rule.to_string()),
                    Some(_) => edge.rule = Some(PUBLISHED_WORD.to_owned()),
                    // A rule for an address without a known holder would favour the next one.
                    None if self.networks.contains_key(&key.peer) || is_removed => {}
                    None => edge.missing = Some(verdict.needed.to_string()),
                }
                verdict.needed.ports
            }
            rule => {
                let rule = self.rules.get(&rule)?;
                edge.rule = Some(rule.to_string());
                rule.ports
            }
        };
        edge.ports = ports.map(|ports| ports.to_string()).unwrap_or_default();
        Some(edge)
    }

    /// The client's node sees a VIP's port, and rules name that of the tasks.
    fn target(&self, key: &EdgeKey, to: &Party) -> Port {
        let port = Port {
            protocol: key.protocol,
            number: u16::from_be(key.port),
        };
        let service = to
            .service
            .as_ref()
            .filter(|_| key.peer & VIP != 0)
            .and_then(|name| self.set.intent.services.get(name));
        service
            .into_iter()
            .flat_map(translations)
            .find(|(published, _)| *published == port)
            .map_or(port, |(_, target)| target)
    }
}

/// Adds up the edges of several counters or nodes.
pub fn merge(edges: impl IntoIterator<Item = PolicyEdge>) -> Vec<PolicyEdge> {
    let mut merged = BTreeMap::<_, PolicyEdge>::new();
    for edge in edges {
        let key = (
            edge.from.clone(),
            edge.to.clone(),
            edge.ports.clone(),
            edge.rule.clone(),
        );
        let Some(sum) = merged.get_mut(&key) else {
            merged.insert(key, edge);
            continue;
        };
        sum.networks.extend(edge.networks);
        sum.blocked |= edge.blocked;
        sum.passed_in = sum.passed_in.saturating_add(edge.passed_in);
        sum.passed_out = sum.passed_out.saturating_add(edge.passed_out);
        sum.denied_in = sum.denied_in.saturating_add(edge.denied_in);
        sum.denied_out = sum.denied_out.saturating_add(edge.denied_out);
        sum.idle_s = sum.idle_s.min(edge.idle_s);
    }
    merged.into_values().collect()
}

/// Whether a text is a rule that [`name`] could call missing. A shell takes it as two plain words.
pub fn is_learnable(text: &str) -> bool {
    !text.contains('=') && Rule::parse(text).is_ok_and(|rules| rules.iter().map(Rule::to_string).eq([text]))
}

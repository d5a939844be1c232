//! Turns the kernel's traffic counters into named *edges*, for `netctl policy ls` and `learn`.
//!
//! An edge is the traffic from one client to one server's ports. The kernel knows services, networks and rules only by
//! the hashes of [`identity`]. This module finds their names, and proposes a rule for each edge that lacks one.

use std::{collections::BTreeMap, net::IpAddr};

use ebpf_abi::{
    Addr,
    policy::{CALL, EdgeCounts, EdgeKey, HERE, IN, NO_RULE, NODES, OUTSIDE, PUBLISHED, VIP},
};
use model::{Name, api::PolicyEdge};

use crate::{
    calls::{publications_of, sides_of},
    identity,
    party::Party,
    rule::{Port, Rule},
    rule_set::RuleSet,
    verdict::{Permit, Verdict},
};

/// The value of [`PolicyEdge::rule`] for traffic that needs no rule, such as that to a published port.
const PUBLISHED_RULE: &str = "published";

/// The placeholder for a service that no longer exists, and whose name the hash cannot reveal.
const REMOVED_SERVICE: &str = "a-removed-service";

/// Converts the policy program's ticks, which last 2^30 nanoseconds each, to seconds.
pub fn ticks_to_seconds(ticks: u64) -> u64 {
    (ticks << 30) / 1_000_000_000
}

/// The cluster's services, networks and rules, by their hashes.
struct Resolver<'a> {
    set: &'a RuleSet<'a>,
    services: BTreeMap<u64, &'a Name>,
    networks: BTreeMap<u64, &'a Name>,
    rules: BTreeMap<u64, &'a Rule>,
}

/// Converts a node's counters to edges, leaving out those of removed networks and rules. `now` is in ticks.
pub fn from_counters(set: &RuleSet<'_>, counters: &[(EdgeKey, EdgeCounts)], now: u64) -> Vec<PolicyEdge> {
    let intent = set.intent;
    let resolver = Resolver {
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
        let mut edge = resolver.resolve_edge(key)?;
        // Connections that passed before their rule existed do not count as hits of that rule.
        let passed = if key.rule == NO_RULE && edge.rule.is_some() {
            0
        } else {
            counts.passed
        };
        if key.direction == IN {
            edge.passed_in = passed;
            edge.denied_in = counts.denied;
        } else if key.direction == CALL {
            // The server's mode has denied it. If it passes, the server's guard may count it too.
            edge.passed_out = passed;
            edge.denied_in = counts.denied;
        } else {
            edge.passed_out = passed;
            edge.denied_out = counts.denied;
        }
        edge.idle_s = ticks_to_seconds(now.saturating_sub(counts.last_seen));
        Some(edge)
    }))
}

impl Resolver<'_> {
    /// Finds the party with this identity, as seen from an endpoint on `network`.
    fn resolve_party(&self, identity: u64, network: &Name) -> Option<Party> {
        let party = if matches!(identity, HERE | NODES) {
            Party::node()
        } else if identity == OUTSIDE {
            Party::default()
        } else if let Some(service) = self.services.get(&identity) {
            Party::of_service(service, network)
        } else if let Some(&peer_network) = self.networks.get(&identity) {
            Party {
                network: Some(peer_network.clone()),
                ..Party::default()
            }
        } else if let Some(address) = identity::address_in(identity) {
            Party::at(self.set.intent, address.into(), None)
        } else {
            Party::of_service(&REMOVED_SERVICE.parse().ok()?, network)
        };
        Some(party)
    }

    /// Finds the client and the server of a counter. Returns `None` for traffic that is not reported.
    fn resolve_ends(&self, key: &EdgeKey, network: &Name) -> Option<(Party, Party)> {
        let own = self.resolve_party(key.identity, network)?;
        // `VIP` is a flag beside the identity: the client addressed the service's virtual address.
        let mut peer = self.resolve_party(key.peer & !VIP, network)?;

        let address = IpAddr::from(Addr { w: key.address }.octets()).to_canonical();
        // No rule could allow traffic with these addresses.
        if address.is_multicast() || matches!(address, IpAddr::V4(v4) if v4.is_broadcast() || v4.is_link_local()) {
            return None;
        }
        let has_address = key.address != [0; 4];
        if has_address {
            peer.addresses.push(address);
        } else if key.rule == NO_RULE && key.peer == OUTSIDE {
            // An outside peer is known only by its address, so there is nothing to judge or to propose.
            return None;
        }

        Some(if key.direction == IN { (peer, own) } else { (own, peer) })
    }

    /// Builds the edge of a counter, without its counts.
    fn resolve_edge(&self, key: &EdgeKey) -> Option<PolicyEdge> {
        let network = *self.networks.get(&key.zone)?;
        let (from, to) = self.resolve_ends(key, network)?;
        let mut edge = PolicyEdge {
            from: from.end().to_string(),
            to: to.end().to_string(),
            networks: [network.clone()].into(),
            ..PolicyEdge::default()
        };

        let is_removed = edge.from == REMOVED_SERVICE || edge.to == REMOVED_SERVICE;
        let ports = match key.rule {
            PUBLISHED => {
                edge.rule = Some(PUBLISHED_RULE.to_owned());
                None
            }
            NO_RULE => {
                // The rules may have changed since the kernel counted this traffic, so judge it again.
                let port = self.target_port(key, &to);
                let verdict = if key.direction == CALL {
                    self.judge_call(&from, &to, port, &mut edge)?
                } else {
                    self.set.judge(&from, &to, port)
                };
                edge.blocked = !verdict.passes();
                match verdict.permit {
                    Some(Permit::Rule(rule)) => edge.rule = Some(rule.to_string()),
                    Some(_) => edge.rule = Some(PUBLISHED_RULE.to_owned()),
                    // Propose no rule for an address without a known holder: it would admit the next holder.
                    // A network without an address stands for multicast or broadcast.
                    None if (self.networks.contains_key(&key.peer) && key.address != [0; 4]) || is_removed => {}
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

    /// Judges a counted call of the published `port` again. Returns `None` if policy no longer applies to it.
    ///
    /// A call may leave by a network that the server is not on, so `edge` gets those that both share.
    fn judge_call(&self, from: &Party, to: &Party, port: Port, edge: &mut PolicyEdge) -> Option<Verdict> {
        let server = self.set.service_of(to)?;
        let mut sides = match from.service.as_ref().zip(self.set.service_of(from)) {
            Some((name, service)) => sides_of(name, service),
            None => vec![from.clone()],
        };
        sides.retain(|side| server.networks().any(|network| side.network.as_ref() == Some(network)));
        edge.networks = sides.iter().filter_map(|side| side.network.clone()).collect();

        publications_of(to.service.as_ref()?, server)
            .filter_map(|publication| self.set.judge_call(&sides, publication.published_as(port)?))
            .min_by_key(|verdict| verdict.permit.is_some())
    }

    /// The port on which the server's tasks listen, which is the one that rules name.
    ///
    /// The client's node may have counted another one: the published port at the service's virtual address.
    fn target_port(&self, key: &EdgeKey, to: &Party) -> Port {
        let port = Port {
            protocol: key.protocol,
            number: u16::from_be(key.port),
        };
        if key.peer & VIP == 0 {
            return port;
        }
        self.set.port_behind_vip(to, port)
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

/// Whether `text` could be the missing rule of an edge. Such a rule is safe in a shell, as two plain words.
pub fn is_learnable(text: &str) -> bool {
    // Only `label:KEY=VALUE` ends contain '='. They hold free text, and are never proposed.
    !text.contains('=') && Rule::parse(text).is_ok_and(|rules| rules.iter().map(Rule::to_string).eq([text]))
}

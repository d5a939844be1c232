//! Compiles the verdicts on [calls](crate::calls).
//!
//! `hosts` leads from the destination address to a *group*: the ports that answer there besides those that answer
//! everywhere. For a group and a port, an entry `CALL` has the rule, and an entry `PUBLISHER` the service for the
//! counters. Each network has the verdicts for an endpoint that no rule names, and a class only those that differ.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::policy::{ALWAYS, AUDITED, CALL, NO_RULE, NODES, PUBLISHER, SHARED_CLASS, group_in_zone};
use model::{PublishAddress, PublishMode, port_hosts::PortHosts};

use super::{ClassId, Local, Lowering, PeerId, RuleId, Side, range_key};
use crate::{
    calls::{Publication, guarded_publications},
    identity,
    party::Party,
    rule::Ports,
    rule_set::RuleSet,
    verdict::{Permit, Verdict},
};

/// The ports of each group. Those that answer everywhere are under [`NODES`].
type Groups<'a> = BTreeMap<PeerId, Vec<Publication<'a>>>;
/// The rule for each port of each group. A call that is not judged has [`ALWAYS`].
type Verdicts = BTreeMap<(PeerId, Ports), RuleId>;

const NETWORK_ENTRIES: Side = Side {
    class: SHARED_CLASS,
    direction: CALL,
};
const PUBLISHER_ENTRIES: Side = Side {
    class: SHARED_CLASS,
    direction: PUBLISHER,
};

impl<'a> Lowering<'a> {
    /// Adds all entries for calls. `classes` has one endpoint of each class.
    pub(super) fn add_calls(&mut self, hosts: &PortHosts, classes: &BTreeMap<ClassId, &Local>) {
        if hosts.addresses.is_empty() {
            return;
        }
        let groups = self.add_hosts(hosts);

        let mut of_networks = BTreeMap::new();
        for (&class, local) in classes {
            let Some(caller) = &local.caller else { continue };
            let of_network = of_networks
                .entry(&local.network)
                .or_insert_with(|| self.add_network_verdicts(local, &groups));
            for ((group, ports), rule) in judge_groups(self.set, &caller.sides, &groups) {
                if of_network.get(&(group, ports)) != Some(&rule) {
                    self.add_entries(Side { class, direction: CALL }, group, Some(ports), rule);
                }
            }
        }

        for (group, parts) in &groups {
            for part in parts {
                self.add_entries(
                    PUBLISHER_ENTRIES,
                    *group,
                    Some(published_numbers(part)),
                    identity::of(part.name),
                );
            }
        }
    }

    /// Adds and returns the verdicts for the network of `local`.
    fn add_network_verdicts(&mut self, local: &Local, groups: &Groups<'_>) -> Verdicts {
        let zone = identity::of_network(&local.network);
        let verdicts = judge_groups(self.set, &[Party::on_network(&local.network)], groups);
        for (&(group, ports), &rule) in verdicts.iter().filter(|(_, rule)| **rule != ALWAYS) {
            self.add_entries(NETWORK_ENTRIES, group_in_zone(group, zone), Some(ports), rule);
        }
        verdicts
    }

    /// Fills the table `hosts`, and returns its groups.
    fn add_hosts(&mut self, hosts: &PortHosts) -> Groups<'a> {
        let set = self.set;
        let parts = guarded_publications(set.intent).flat_map(|whole| set.split_by_rules(whole));
        let (everywhere, others): (Vec<_>, Vec<_>) =
            parts.partition(|part| part.ports.on == PublishAddress::All && part.ports.mode != PublishMode::Host);

        // These may overlap. After the cut, two of them have either the same numbers or none in common.
        let ends = BTreeSet::from_iter(
            others
                .iter()
                .flat_map(|part| [part.ports.first.saturating_sub(1), part.ports.last]),
        );
        let others = Vec::from_iter(others.iter().flat_map(|part| part.split_after(&ends)));

        let mut groups = Groups::from([(NODES, everywhere)]);
        let mut known_ids = BTreeMap::new();
        for &prefix in hosts.addresses.keys() {
            let bound = Some(prefix.addr()).filter(|address| {
                prefix.prefix_len() == prefix.max_prefix_len()
                    && others
                        .iter()
                        .any(|part| part.ports.on == PublishAddress::Address(*address))
            });

            // The addresses of a node share one group, except those to which a port is bound.
            let id = known_ids
                .entry((bound, hosts.nodes_at(prefix)))
                .or_insert_with_key(|(_, nodes)| {
                    let group = Vec::from_iter(
                        others
                            .iter()
                            .copied()
                            .filter(|part| hosts.answers(part.name, &part.ports, bound, nodes)),
                    );
                    let id = identify_group(&group);
                    groups.insert(id, group);
                    id
                });
            self.tables.hosts.insert(range_key(prefix), *id);
        }
        groups
    }
}

fn identify_group(group: &[Publication<'_>]) -> PeerId {
    let names = group.iter().map(|part| format!(" {} {}", part.name, part.ports.key()));
    identity::of(format_args!("ports:{}", String::from_iter(names)))
}

fn judge_groups(set: &RuleSet<'_>, task: &[Party], groups: &Groups<'_>) -> Verdicts {
    let mut verdicts = Verdicts::new();
    for (group, parts) in groups {
        for part in parts {
            let rule = set.judge_call(task, *part).as_ref().map_or(ALWAYS, encode_verdict);

            // Two services may have one port on different devices or nodes, which an address does not always tell
            // apart. The denial wins then.
            let known = verdicts.entry((*group, published_numbers(part))).or_insert(rule);
            if rule == NO_RULE {
                *known = NO_RULE;
            }
        }
    }
    verdicts
}

fn published_numbers(part: &Publication<'_>) -> Ports {
    Ports {
        protocol: part.target.protocol,
        first: part.ports.first,
        last: part.ports.last,
    }
}

fn encode_verdict(verdict: &Verdict) -> RuleId {
    match &verdict.permit {
        Some(Permit::Rule(rule)) => identity::of(rule),
        _ if verdict.passes() => AUDITED,
        _ => NO_RULE,
    }
}

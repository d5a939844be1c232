//! `Placement` and `Resources` in both directions.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Meta, NodeId, ServiceSpec,
    intent::{Machine, Role},
    spec::{self, Limits, PlacementSpec, image},
};

use super::wire::{
    Amounts, DiscreteResource, GenericResource, Placement, Platform, Preference, Resources, Spread, given, to_word,
};
use crate::{Error, Result};

const NANO_PER_MILLI: u64 = 1_000_000;
/// The kernel's smallest quota, in billionths of a CPU. Swarm accepts a tenth of it.
pub(super) const MIN_CPU_LIMIT: u64 = 10 * NANO_PER_MILLI;
const LABELS: &str = "node.labels.";
const ENGINE_LABELS: &str = "engine.labels.";
const OTHER_KEYS: &str = "node.id node.hostname node.role node.ip node.address node.platform.os node.platform.arch";

/// The part of `GET /v1/nodes` that placement depends on.
#[derive(serde::Deserialize)]
pub(super) struct Node {
    id: NodeId,
    meta: Meta,
    hostname: String,
    role: Role,
    labels: BTreeMap<String, String>,
    machine: Machine,
}

impl Node {
    fn attribute(&self, key: &str) -> Option<String> {
        Some(match key {
            "node.id" => self.meta.id.clone(),
            "node.hostname" => self.hostname.clone(),
            "node.role" => to_word(self.role),
            "node.platform.os" => self.machine.os.clone(),
            "node.platform.arch" => self.machine.arch.clone(),
            _ => self.labels.get(key.strip_prefix(LABELS)?)?.clone(),
        })
    }
}

struct Constraint<'a> {
    key: String,
    operator: &'static str,
    value: &'a str,
}

impl<'a> Constraint<'a> {
    fn parse(text: &'a str) -> Result<Self> {
        let splits = ["==", "!="]
            .into_iter()
            .filter_map(|operator| Some((operator, text.split_once(operator)?)));
        let first = splits.min_by_key(|(_, (key, _))| key.len());
        let (operator, (key, value)) =
            first.ok_or_else(|| Error::unknown("constraint expected one operator from ==, !="))?;
        Ok(Constraint {
            key: fold_key(key),
            operator,
            value: value.trim(),
        })
    }

    /// The node's value, if it equals the constraint's without case.
    fn spelling(&self, node: &Node) -> Option<String> {
        node.attribute(&self.key)
            .filter(|has| has.eq_ignore_ascii_case(self.value))
    }

    fn holds(&self, node: &Node) -> bool {
        self.spelling(node).is_some() == (self.operator == "==")
    }

    /// Swarm compares without case. Stored services have this as a regular expression, and an update must match them.
    fn to_netd(&self, nodes: &[Node]) -> String {
        let Constraint { key, operator, value } = self;
        // No node meets it, with either operator.
        if !is_known(key) {
            return format!("node.id==<unknown key {key}>");
        }
        let is_word = value.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let is_role = ["manager", "worker", ""]
            .iter()
            .any(|role| role.eq_ignore_ascii_case(value));
        if key == "node.role" && is_word && !is_role {
            return format!("{key}{operator}/^{}$/", value.to_ascii_lowercase());
        }
        let mut named = nodes.iter().filter_map(|node| Some((node.id, self.spelling(node)?)));
        let value = if key == "node.id" {
            named.next().map_or_else(|| (*value).to_owned(), |(id, _)| id.plain())
        } else if key == "node.role" {
            value.to_ascii_lowercase()
        } else if named.any(|(_, spelling)| spelling != *value) {
            let escaped = value
                .chars()
                .flat_map(|c| r"\.+*?()|[]{}^$".contains(c).then_some('\\').into_iter().chain([c]));
            format!("/(?i)^{}$/", String::from_iter(escaped))
        } else {
            (*value).to_owned()
        };
        format!("{key}{operator}{value}")
    }
}

/// Writes netd's constraints as [`to_netd`] does, for a comparison.
pub(super) fn respell(constraints: &[String]) -> Result<Vec<String>> {
    constraints
        .iter()
        .map(|text| Ok(Constraint::parse(text)?.to_netd(&[])))
        .collect()
}

/// Case matters only in the name of a label.
fn fold_key(key: &str) -> String {
    let of_label = [LABELS, ENGINE_LABELS].into_iter().find_map(|prefix| {
        let (start, label) = key.trim().split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then(|| format!("{prefix}{label}"))
    });
    of_label.unwrap_or_else(|| key.trim().to_ascii_lowercase())
}

/// Takes a folded key.
fn is_known(key: &str) -> bool {
    let label = key.strip_prefix(LABELS).or(key.strip_prefix(ENGINE_LABELS));
    label.is_some_and(|label| !label.is_empty()) || OTHER_KEYS.split(' ').any(|known| known == key)
}

/// Describes the constraints and preferences that Swarm accepts although they name nothing.
pub(super) fn unknown_keys(placement: &Placement) -> Vec<String> {
    let hint = format!("use {LABELS}NAME, {ENGINE_LABELS}NAME or one of: {OTHER_KEYS}");
    let mut found = Vec::new();
    for Constraint { key, value, .. } in placement
        .constraints
        .iter()
        .filter_map(|text| Constraint::parse(text).ok())
    {
        if !is_known(&key) {
            found.push(format!(
                "the constraint's key {key:?} is nothing that a node has, so no task starts; {hint}"
            ));
        } else if key == "node.role"
            && value.chars().all(char::is_alphanumeric)
            && !["manager", "worker"].contains(&&*value.to_lowercase())
        {
            found.push(format!(
                "the constraint's value {value:?} is not a role; use manager or worker"
            ));
        }
    }
    let keys = placement
        .preferences
        .iter()
        .map(|p| fold_key(&p.spread.spread_descriptor));
    found.extend(
        keys.filter(|key| !is_known(key))
            .map(|key| format!("the preference {key:?} is nothing that a node has, so it has no effect; {hint}")),
    );
    found
}

pub(super) fn platforms(placement: &Placement) -> BTreeSet<String> {
    let all = placement.platforms.iter();
    all.filter_map(|platform| image::platform(&platform.os, &platform.architecture))
        .collect()
}

/// The reserved amounts by kind, without those of 0.
pub(super) fn generic_resources(resources: Option<&Resources>) -> BTreeMap<String, u64> {
    let reserved = resources
        .into_iter()
        .flat_map(|r| &r.reservations)
        .flat_map(|amounts| &amounts.generic_resources);
    let mut all = BTreeMap::<String, u64>::new();
    for spec in reserved
        .flat_map(|resource| &resource.discrete_resource_spec)
        .filter(|spec| spec.value > 0)
    {
        let sum = all.entry(spec.kind.clone()).or_default();
        *sum = sum.saturating_add(spec.value.cast_unsigned());
    }
    all
}

pub(super) fn to_netd(placement: Placement, resources: Resources, nodes: &[Node]) -> Result<(PlacementSpec, Limits)> {
    let constraints = placement
        .constraints
        .iter()
        .map(|text| Ok(Constraint::parse(text)?.to_netd(nodes)));
    let (limits, reserve) = (
        resources.limits.unwrap_or_default(),
        resources.reservations.unwrap_or_default(),
    );
    let placement = PlacementSpec {
        constraints: constraints.collect::<Result<_>>()?,
        spread: placement
            .preferences
            .iter()
            .map(|p| fold_key(&p.spread.spread_descriptor))
            .filter(|key| is_known(key))
            .collect(),
        max_per_node: given(placement.max_replicas),
        reserve: spec::Resources {
            cpu_milli: reserve.nano_cpus / NANO_PER_MILLI,
            memory: reserve.memory_bytes,
        },
        ..PlacementSpec::default()
    };
    let limits = Limits {
        cpu_milli: given(limits.nano_cpus).map_or(0, |nanos| nanos.max(MIN_CPU_LIMIT) / NANO_PER_MILLI),
        memory: limits.memory_bytes,
        pids: limits.pids.max(0).cast_unsigned(),
    };
    Ok((placement, limits))
}

pub(super) fn to_swarm(spec: &ServiceSpec) -> (Placement, Resources) {
    let ServiceSpec { placement, limits, .. } = spec;
    let generic = spec
        .fields
        .generic_resources
        .iter()
        .map(|(kind, count)| GenericResource {
            discrete_resource_spec: Some(DiscreteResource {
                kind: kind.clone(),
                value: count.cast_signed(),
            }),
        });
    let platforms = spec.fields.platforms.iter().filter_map(|text| text.split_once('/'));
    let platforms = platforms.map(|(os, architecture)| Platform {
        os: os.into(),
        architecture: architecture.into(),
    });
    let amounts = |cpu_milli: u64, memory_bytes, pids: u64, generic_resources| {
        given(Amounts {
            nano_cpus: cpu_milli.saturating_mul(NANO_PER_MILLI),
            memory_bytes,
            pids: pids.cast_signed(),
            generic_resources,
        })
    };
    let resources = Resources {
        limits: amounts(limits.cpu_milli, limits.memory, limits.pids, Vec::new()),
        reservations: amounts(
            placement.reserve.cpu_milli,
            placement.reserve.memory,
            0,
            generic.collect(),
        ),
        ..Resources::default()
    };
    let preference = |spread_descriptor| Preference {
        spread: Spread { spread_descriptor },
    };
    let placement = Placement {
        constraints: placement.constraints.clone(),
        preferences: placement.spread.iter().cloned().map(preference).collect(),
        max_replicas: placement.max_per_node.unwrap_or_default(),
        platforms: platforms.collect(),
    };
    (placement, resources)
}

/// Describes a reservation above all that any eligible node has. Without an eligible node, the service waits for one.
pub(super) fn excess_reservation(
    reserve: spec::Resources,
    placement: Option<&Placement>,
    nodes: &[Node],
) -> Option<String> {
    let texts = placement.iter().flat_map(|placement| &placement.constraints);
    let constraints: Vec<_> = texts.map(|text| Constraint::parse(text).ok()).collect::<Option<_>>()?;
    let eligible = nodes
        .iter()
        .filter(|node| constraints.iter().all(|constraint| constraint.holds(node)));
    let wanted = Limits {
        cpu_milli: reserve.cpu_milli,
        memory: reserve.memory,
        pids: 0,
    };
    let largest = eligible.clone().max_by_key(|node| node.machine.capacity.memory);
    let node = largest.filter(|_| eligible.clone().all(|node| wanted.exceed(node.machine.capacity)))?;
    let text = |r: spec::Resources| format!("{} CPUs and {} MiB", r.cpu_milli as f64 / 1000.0, r.memory >> 20);
    Some(format!(
        "no eligible node can reserve {}: the largest, {}, has {}; lower the reservation",
        text(reserve),
        node.hostname,
        text(node.machine.capacity)
    ))
}

//! Converts a service's `Placement` and `Resources` between Swarm's form and netd's, and finds rules that no node
//! can meet.
//!
//! The translation of a constraint depends on the current nodes: see [`Constraint::to_netd`].

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Meta, NodeId, ServiceSpec,
    intent::{Machine, Role},
    spec::{self, Limits, PlacementSpec, image},
};

use super::wire::{
    Amounts, DiscreteResource, GenericResource, Placement, Platform, Preference, Resources, Spread, non_default,
    to_word,
};
use crate::{Error, Result};

const NANO_PER_MILLI: u64 = 1_000_000;
/// The kernel's smallest quota, in billionths of a CPU. Swarm accepts a tenth of it.
pub(super) const MIN_CPU_LIMIT: u64 = 10 * NANO_PER_MILLI;
const NODE_LABELS: &str = "node.labels.";
const ENGINE_LABELS: &str = "engine.labels.";
const OTHER_KEYS: &str = "node.id node.hostname node.role node.ip node.address node.platform.os node.platform.arch";
const ROLES: [&str; 2] = ["manager", "worker"];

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
            _ => self.labels.get(key.strip_prefix(NODE_LABELS)?)?.clone(),
        })
    }
}

/// A parsed constraint, such as `node.labels.zone == west`.
struct Constraint<'a> {
    key: String,
    operator: &'static str,
    value: &'a str,
}

impl<'a> Constraint<'a> {
    /// Splits `text` at its first operator.
    fn parse(text: &'a str) -> Result<Self> {
        let splits = ["==", "!="]
            .into_iter()
            .filter_map(|operator| Some((operator, text.split_once(operator)?)));
        let first = splits.min_by_key(|(_, (key, _))| key.len());
        let (operator, (key, value)) =
            first.ok_or_else(|| Error::unknown("constraint expected one operator from ==, !="))?;
        Ok(Constraint {
            key: normalize_key(key),
            operator,
            value: value.trim(),
        })
    }

    /// Returns the node's value for the key, if it equals the constraint's value when case is ignored.
    fn matching_value(&self, node: &Node) -> Option<String> {
        node.attribute(&self.key)
            .filter(|actual| actual.eq_ignore_ascii_case(self.value))
    }

    fn holds(&self, node: &Node) -> bool {
        self.matching_value(node).is_some() == (self.operator == "==")
    }

    /// Formats the constraint for netd.
    ///
    /// Swarm ignores case. Where a node spells the value in another case, stored services express that as a regular
    /// expression, and an update must produce the same text.
    fn to_netd(&self, nodes: &[Node]) -> String {
        let Constraint { key, operator, value } = self;
        // No node meets a constraint on an unknown key, whichever operator it has.
        if !is_known_key(key) {
            return format!("node.id==<unknown key {key}>");
        }

        let mut matching = nodes
            .iter()
            .filter_map(|node| Some((node.id, self.matching_value(node)?)));
        let value = if key == "node.id" {
            matching
                .next()
                .map_or_else(|| (*value).to_owned(), |(id, _)| id.plain())
        } else if key == "node.role" {
            role_to_netd(value)
        } else if matching.any(|(_, spelling)| spelling != *value) {
            format!("/(?i)^{}$/", escape_regex(value))
        } else {
            (*value).to_owned()
        };
        format!("{key}{operator}{value}")
    }
}

/// Lower-cases a role. A word that is no role, which Swarm accepts, becomes a pattern that no node's role matches.
fn role_to_netd(value: &str) -> String {
    let role = value.to_ascii_lowercase();
    let is_word = !role.is_empty() && role.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if is_word && !ROLES.contains(&role.as_str()) {
        format!("/^{role}$/")
    } else {
        role
    }
}

/// `regex_lite::escape` also escapes `-`. A redeployment would then change the stored constraint for a name like `Web-1`.
fn escape_regex(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        if r"\.+*?()|[]{}^$".contains(c) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// Writes netd's constraints as [`to_netd`] does, for a comparison.
pub(super) fn normalize_constraints(constraints: &[String]) -> Result<Vec<String>> {
    constraints
        .iter()
        .map(|text| Ok(Constraint::parse(text)?.to_netd(&[])))
        .collect()
}

/// Trims and lower-cases a key, except for the name of a label, in which case matters.
fn normalize_key(key: &str) -> String {
    let key = key.trim();
    for prefix in [NODE_LABELS, ENGINE_LABELS] {
        if let Some((start, label)) = key.split_at_checked(prefix.len())
            && start.eq_ignore_ascii_case(prefix)
        {
            return format!("{prefix}{label}");
        }
    }
    key.to_ascii_lowercase()
}

/// Whether a normalized key names an attribute that a node can have.
fn is_known_key(key: &str) -> bool {
    let label = key.strip_prefix(NODE_LABELS).or(key.strip_prefix(ENGINE_LABELS));
    label.is_some_and(|label| !label.is_empty()) || OTHER_KEYS.split(' ').any(|known| known == key)
}

/// Describes the constraints and preferences that Swarm accepts although they name nothing.
pub(super) fn unknown_keys(placement: &Placement) -> Vec<String> {
    let hint = format!("use {NODE_LABELS}NAME, {ENGINE_LABELS}NAME or one of: {OTHER_KEYS}");
    let mut messages = Vec::new();
    for text in &placement.constraints {
        let Ok(Constraint { key, value, .. }) = Constraint::parse(text) else {
            continue;
        };
        if !is_known_key(&key) {
            messages.push(format!(
                "the constraint's key {key:?} is nothing that a node has, so no task starts; {hint}"
            ));
        } else if key == "node.role"
            && value.chars().all(char::is_alphanumeric)
            && !ROLES.contains(&value.to_lowercase().as_str())
        {
            messages.push(format!(
                "the constraint's value {value:?} is not a role; use manager or worker"
            ));
        }
    }

    let keys = placement
        .preferences
        .iter()
        .map(|preference| normalize_key(&preference.spread.spread_descriptor));
    messages.extend(
        keys.filter(|key| !is_known_key(key))
            .map(|key| format!("the preference {key:?} is nothing that a node has, so it has no effect; {hint}")),
    );
    messages
}

pub(super) fn platforms(placement: &Placement) -> BTreeSet<String> {
    placement
        .platforms
        .iter()
        .filter_map(|platform| image::platform(&platform.os, &platform.architecture))
        .collect()
}

/// Sums the reserved generic resources, such as GPUs, by kind. Leaves out amounts of 0.
pub(super) fn generic_resources(resources: Option<&Resources>) -> BTreeMap<String, u64> {
    let reserved = resources
        .into_iter()
        .flat_map(|resources| &resources.reservations)
        .flat_map(|amounts| &amounts.generic_resources);

    let mut totals = BTreeMap::<String, u64>::new();
    for spec in reserved
        .flat_map(|resource| &resource.discrete_resource_spec)
        .filter(|spec| spec.value > 0)
    {
        let sum = totals.entry(spec.kind.clone()).or_default();
        *sum = sum.saturating_add(spec.value.cast_unsigned());
    }
    totals
}

pub(super) fn to_netd(placement: Placement, resources: Resources, nodes: &[Node]) -> Result<(PlacementSpec, Limits)> {
    let constraints = placement
        .constraints
        .iter()
        .map(|text| Ok(Constraint::parse(text)?.to_netd(nodes)));
    let limits = resources.limits.unwrap_or_default();
    let reserve = resources.reservations.unwrap_or_default();

    let placement = PlacementSpec {
        constraints: constraints.collect::<Result<_>>()?,
        spread: placement
            .preferences
            .iter()
            .map(|preference| normalize_key(&preference.spread.spread_descriptor))
            .filter(|key| is_known_key(key))
            .collect(),
        max_per_node: non_default(placement.max_replicas),
        reserve: spec::Resources {
            cpu_milli: reserve.nano_cpus / NANO_PER_MILLI,
            memory: reserve.memory_bytes,
        },
        ..PlacementSpec::default()
    };
    let limits = Limits {
        cpu_milli: non_default(limits.nano_cpus).map_or(0, |nanos| nanos.max(MIN_CPU_LIMIT) / NANO_PER_MILLI),
        memory: limits.memory_bytes,
        pids: limits.pids.max(0).cast_unsigned(),
    };
    Ok((placement, limits))
}

pub(super) fn to_swarm(spec: &ServiceSpec) -> (Placement, Resources) {
    let ServiceSpec { placement, limits, .. } = spec;
    let generic = spec.generic_resources.iter().map(|(kind, count)| GenericResource {
        discrete_resource_spec: Some(DiscreteResource {
            kind: kind.clone(),
            value: count.cast_signed(),
        }),
    });
    let resources = Resources {
        limits: non_default(Amounts {
            nano_cpus: limits.cpu_milli.saturating_mul(NANO_PER_MILLI),
            memory_bytes: limits.memory,
            pids: limits.pids.cast_signed(),
            generic_resources: Vec::new(),
        }),
        reservations: non_default(Amounts {
            nano_cpus: placement.reserve.cpu_milli.saturating_mul(NANO_PER_MILLI),
            memory_bytes: placement.reserve.memory,
            pids: 0,
            generic_resources: generic.collect(),
        }),
        ..Resources::default()
    };

    let platforms = spec
        .platforms
        .iter()
        .filter_map(|text| text.split_once('/'))
        .map(|(os, architecture)| Platform {
            os: os.into(),
            architecture: architecture.into(),
        });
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

/// Returns a message if the reservation exceeds the capacity of every node that meets the constraints.
///
/// Returns `None` if no node meets them, since the service then waits for such a node.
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
    if !eligible.clone().all(|node| wanted.exceed(node.machine.capacity)) {
        return None;
    }

    let largest = eligible.max_by_key(|node| node.machine.capacity.memory)?;
    Some(format!(
        "no eligible node can reserve {}: the largest, {}, has {}; lower the reservation",
        format_resources(reserve),
        largest.hostname,
        format_resources(largest.machine.capacity)
    ))
}

fn format_resources(resources: spec::Resources) -> String {
    format!(
        "{} CPUs and {} MiB",
        resources.cpu_milli as f64 / 1000.0,
        resources.memory >> 20
    )
}

//! `Placement` and `Resources` in both directions.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Meta, NodeId, ServiceSpec,
    intent::{Machine, Role},
    spec::{self, Limits, PlacementSpec},
};

use super::wire::{Amounts, Placement, Platform, Preference, Resources, Spread, given, to_word};
use crate::{Error, Result};

const NANO_PER_MILLI: u64 = 1_000_000;
const LABELS: &str = "node.labels.";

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

    /// Swarm compares without case. netd does so only in a regular expression, which is harder to read.
    fn to_netd(&self, nodes: &[Node]) -> String {
        let Constraint { key, operator, value } = self;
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
    match key.trim().split_at_checked(LABELS.len()) {
        Some((start, label)) if start.eq_ignore_ascii_case(LABELS) => format!("{LABELS}{label}"),
        _ => key.trim().to_ascii_lowercase(),
    }
}

/// Constraints against the architectures of `nodes` that the image lacks.
fn exclusions(platforms: &[Platform], nodes: &[Node]) -> BTreeSet<String> {
    let fits = |platform: &Platform, arch: &str| match platform.architecture.as_str() {
        "amd64" => arch == "x86_64",
        "arm64" => arch == "aarch64",
        other => arch.starts_with(other),
    };
    let known = nodes
        .iter()
        .map(|node| &node.machine.arch)
        .filter(|arch| !arch.is_empty() && !platforms.is_empty());
    let lacking = known.filter(|arch| !platforms.iter().any(|platform| fits(platform, arch)));
    lacking.map(|arch| format!("node.platform.arch!={arch}")).collect()
}

pub(super) fn to_netd(placement: Placement, resources: Resources, nodes: &[Node]) -> Result<(PlacementSpec, Limits)> {
    let constraints = placement
        .constraints
        .iter()
        .map(|text| Ok(Constraint::parse(text)?.to_netd(nodes)));
    let exclusions = exclusions(&placement.platforms, nodes).into_iter().map(Ok);
    let (limits, reserve) = (
        resources.limits.unwrap_or_default(),
        resources.reservations.unwrap_or_default(),
    );
    let placement = PlacementSpec {
        constraints: constraints.chain(exclusions).collect::<Result<_>>()?,
        spread: placement
            .preferences
            .iter()
            .map(|p| fold_key(&p.spread.spread_descriptor))
            .collect(),
        max_per_node: given(placement.max_replicas),
        reserve: spec::Resources {
            cpu_milli: reserve.nano_cpus / NANO_PER_MILLI,
            memory: reserve.memory_bytes,
        },
        ..PlacementSpec::default()
    };
    let limits = Limits {
        cpu_milli: limits.nano_cpus / NANO_PER_MILLI,
        memory: limits.memory_bytes,
        pids: limits.pids.max(0).cast_unsigned(),
    };
    Ok((placement, limits))
}

pub(super) fn to_swarm(spec: &ServiceSpec) -> (Placement, Resources) {
    let ServiceSpec { placement, limits, .. } = spec;
    let amounts = |cpu_milli: u64, memory_bytes, pids: u64| {
        given(Amounts {
            nano_cpus: cpu_milli.saturating_mul(NANO_PER_MILLI),
            memory_bytes,
            pids: pids.cast_signed(),
            generic_resources: Vec::new(),
        })
    };
    let resources = Resources {
        limits: amounts(limits.cpu_milli, limits.memory, limits.pids),
        reservations: amounts(placement.reserve.cpu_milli, placement.reserve.memory, 0),
        ..Resources::default()
    };
    let preference = |spread_descriptor| Preference {
        spread: Spread { spread_descriptor },
    };
    let placement = Placement {
        constraints: placement.constraints.clone(),
        preferences: placement.spread.iter().cloned().map(preference).collect(),
        max_replicas: placement.max_per_node.unwrap_or_default(),
        platforms: Vec::new(),
    };
    (placement, resources)
}

/// Refuses a reservation above all that any eligible node has. Without an eligible node, the service waits for one.
pub(super) fn check_reservation(reserve: spec::Resources, placement: Option<&Placement>, nodes: &[Node]) -> Result<()> {
    let texts = placement.iter().flat_map(|placement| &placement.constraints);
    let constraints: Vec<_> = texts.map(|text| Constraint::parse(text)).collect::<Result<_>>()?;
    let eligible = nodes
        .iter()
        .filter(|node| constraints.iter().all(|constraint| constraint.holds(node)));
    let wanted = Limits {
        cpu_milli: reserve.cpu_milli,
        memory: reserve.memory,
        pids: 0,
    };
    let largest = eligible.clone().max_by_key(|node| node.machine.capacity.memory);
    let Some(node) = largest.filter(|_| eligible.clone().all(|node| wanted.exceed(node.machine.capacity))) else {
        return Ok(());
    };
    let text = |r: spec::Resources| format!("{} CPUs and {} MiB", r.cpu_milli as f64 / 1000.0, r.memory >> 20);
    Err(Error::invalid_argument(format!(
        "no eligible node can reserve {}: the largest, {}, has {}; lower the reservation",
        text(reserve),
        node.hostname,
        text(node.machine.capacity)
    )))
}

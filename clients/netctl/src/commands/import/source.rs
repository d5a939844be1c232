//! A swarm's objects in Docker's JSON, and the facts about a service that decide how it moves to netd.
//!
//! The *hand-over* of an import stops a service in the swarm, and saves its former state in labels.
//! [`Original`] restores that state, so that a repeated import sees the same service as the first.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// Label of a service that a hand-over stopped. It holds the former mode and nodes, for a repeated import.
const STOPPED_LABEL: &str = "netd.import.stopped";
/// Label of a stopped service with data. It holds the former node of each slot.
const SLOTS_LABEL: &str = "netd.import.slots";
/// Stops a global service, which cannot be scaled.
const UNSATISFIABLE_CONSTRAINT: &str = "node.id==moved-to-netd";
/// Bind mounts of these hold no data of a service.
const SYSTEM_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/etc/localtime", "/etc/timezone"];

#[derive(Default)]
pub(super) struct Swarm {
    pub(super) nodes: Vec<Value>,
    pub(super) networks: Vec<Value>,
    pub(super) secrets: Vec<Value>,
    pub(super) configs: Vec<Value>,
    pub(super) services: Vec<Original>,
}

/// A service of the swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Original {
    pub(super) id: String,
    pub(super) name: String,
    /// The specification before any hand-over.
    pub(super) spec: Value,
    /// Published ports, with the numbers that Swarm chose.
    pub(super) ports: Vec<Value>,
    /// Ids of the nodes that run it, or that ran it last.
    pub(super) nodes: BTreeSet<String>,
    /// The same by slot, for a replicated service.
    pub(super) slots: BTreeMap<u32, String>,
    /// Whether a hand-over has stopped it.
    pub(super) is_stopped: bool,
    /// A job, or a service whose tasks have completed and do not restart.
    pub(super) is_job: bool,
}

impl Original {
    /// Reads a service and its tasks, including those that have ended.
    pub(super) fn new(service: &Value, tasks: &[Value]) -> Original {
        let spec = &service["Spec"];
        let mut placed: Vec<_> = tasks.iter().filter(|task| task["DesiredState"] == "running").collect();
        let newest = tasks.iter().max_by_key(|task| task["Version"]["Index"].as_u64());
        if placed.is_empty() {
            placed.extend(newest);
        }

        let mut original = Original {
            id: json_str(&service["ID"]).to_owned(),
            name: json_str(&spec["Name"]).to_owned(),
            spec: spec.clone(),
            ports: json_items(&service["Endpoint"]["Ports"]).to_vec(),
            slots: placed.iter().copied().filter_map(slot_and_node).collect(),
            nodes: placed
                .iter()
                .filter_map(|task| Some(task["NodeID"].as_str()?.to_owned()))
                .collect(),
            is_stopped: false,
            is_job: has_job_mode(spec) || has_completed_for_good(spec, tasks, newest),
        };
        original.undo_stop();
        original
    }

    /// The specification that runs no task. `docker service rollback` restores the present one.
    pub(super) fn stopped_spec(&self) -> Value {
        let mut spec = self.spec.clone();
        spec["Labels"][STOPPED_LABEL] = json!([spec["Mode"], self.nodes]).to_string().into();
        if self.data_mounts().next().is_some() {
            spec["Labels"][SLOTS_LABEL] = json!(self.slots).to_string().into();
        }
        if self.is_global() {
            add_constraint(&mut spec, UNSATISFIABLE_CONSTRAINT)
        } else {
            spec["Mode"]["Replicated"]["Replicas"] = 0.into()
        }
        spec
    }

    /// Reverses [`Self::stopped_spec`] in memory, if a hand-over has stopped the service.
    fn undo_stop(&mut self) {
        let Some(labels) = self.spec.get_mut("Labels").and_then(Value::as_object_mut) else {
            return;
        };
        let label = labels.remove(STOPPED_LABEL).unwrap_or_default();
        let slots = labels.remove(SLOTS_LABEL).unwrap_or_default();
        let Ok((mode, nodes)) = serde_json::from_str(json_str(&label)) else {
            // Without a valid label, no hand-over has saved a state to restore.
            return;
        };

        // The user may have started it again and kept the label.
        self.is_stopped = self.spec["Mode"]["Replicated"]["Replicas"] == 0;
        if let Some(Value::Array(constraints)) = self.spec.pointer_mut("/TaskTemplate/Placement/Constraints") {
            self.is_stopped |= constraints
                .iter()
                .any(|constraint| constraint == UNSATISFIABLE_CONSTRAINT);
            constraints.retain(|constraint| constraint != UNSATISFIABLE_CONSTRAINT);
        }

        if self.is_stopped {
            self.spec["Mode"] = Value::Object(mode);
            self.nodes = nodes;
            self.slots = serde_json::from_str(json_str(&slots)).unwrap_or_default();
        }
    }

    pub(super) fn is_global(&self) -> bool {
        self.spec["Mode"]["Global"].is_object() || self.spec["Mode"]["GlobalJob"].is_object()
    }

    /// Whether one of `names` is the service or its stack.
    pub(super) fn is_among(&self, names: &[String]) -> bool {
        let stack = &self.spec["Labels"]["com.docker.stack.namespace"];
        names.iter().any(|name| *name == self.name || stack == name)
    }

    pub(super) fn container(&self) -> &Value {
        &self.spec["TaskTemplate"]["ContainerSpec"]
    }

    /// Returns the network attachments. Old clients put them outside the task's template.
    pub(super) fn attachments(&self) -> &[Value] {
        match json_items(&self.spec["TaskTemplate"]["Networks"]) {
            [] => json_items(&self.spec["Networks"]),
            attachments => attachments,
        }
    }

    pub(super) fn is_on(&self, network: &Value) -> bool {
        self.attachments()
            .iter()
            .any(|attachment| attachment["Target"] == *network)
    }

    /// Whether `other` is a different service on one of the same networks.
    pub(super) fn is_peer_of(&self, other: &Original) -> bool {
        self.id != other.id && other.attachments().iter().any(|theirs| self.is_on(&theirs["Target"]))
    }

    /// Returns the mounts that may hold data: named volumes and writable directories of the host.
    pub(super) fn data_mounts(&self) -> impl Iterator<Item = &Value> {
        json_items(&self.container()["Mounts"]).iter().filter(|mount| {
            let source = json_str(&mount["Source"]);
            let is_system = SYSTEM_PATHS
                .iter()
                .any(|path| std::path::Path::new(source).starts_with(path));
            match json_str(&mount["Type"]) {
                "bind" => mount["ReadOnly"] != true && !is_system && !source.ends_with(".sock"),
                _ => !source.is_empty(),
            }
        })
    }
}

/// Returns `None` for a task without a slot, as of a global service, or without a node.
fn slot_and_node(task: &Value) -> Option<(u32, String)> {
    let slot = task["Slot"].as_u64()?.try_into().ok()?;
    Some((slot, task["NodeID"].as_str()?.to_owned()))
}

fn has_job_mode(spec: &Value) -> bool {
    spec["Mode"]["ReplicatedJob"].is_object() || spec["Mode"]["GlobalJob"].is_object()
}

/// Whether all tasks have ended, the `newest` has succeeded, and Swarm does not restart it.
fn has_completed_for_good(spec: &Value, tasks: &[Value], newest: Option<&Value>) -> bool {
    // Swarm's default condition is `any`.
    let condition = json_str(&spec["TaskTemplate"]["RestartPolicy"]["Condition"]);
    if matches!(condition, "" | "any") || tasks.iter().any(is_alive) {
        return false;
    }
    newest.is_some_and(|task| task["Status"]["State"] == "complete")
}

/// Whether a task has a container, or is about to get one.
pub(super) fn is_alive(task: &Value) -> bool {
    matches!(
        json_str(&task["Status"]["State"]),
        "assigned" | "accepted" | "preparing" | "ready" | "starting" | "running"
    )
}

pub(super) fn add_constraint(spec: &mut Value, constraint: &str) {
    let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
    *constraints = [json_items(constraints), &[constraint.into()]].concat().into();
}

/// Reads a JSON string. Like the two functions below, it treats a missing or mistyped value as empty.
pub(super) fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn json_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn json_pairs(value: &Value) -> impl Iterator<Item = (&String, &str)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key, json_str(value)))
}

//! A swarm's objects in Docker's JSON, and the facts about a service that decide how it moves.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// Label of a service that a hand-over stopped. It holds the former mode and nodes, for a repeated import.
const STOPPED: &str = "netd.import.stopped";
/// Beside it: the node of each slot.
const SLOTS: &str = "netd.import.slots";
/// Stops a global service, which cannot be scaled.
const NOWHERE: &str = "node.id==moved-to-netd";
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
    pub(super) is_stopped: bool,
    /// A job, or a service whose tasks have completed and do not restart.
    pub(super) is_job: bool,
}

impl Original {
    pub(super) fn new(service: &Value, tasks: &[Value]) -> Original {
        let spec = &service["Spec"];
        let running: Vec<_> = tasks.iter().filter(|task| task["DesiredState"] == "running").collect();
        let newest = tasks.iter().max_by_key(|task| task["Version"]["Index"].as_u64());
        let placed = running.iter().copied().chain(newest.filter(|_| running.is_empty()));
        let restarts = matches!(text(&spec["TaskTemplate"]["RestartPolicy"]["Condition"]), "" | "any");
        let completed = !tasks.iter().any(is_alive) && newest.is_some_and(|task| task["Status"]["State"] == "complete");
        let has_job_mode = ["ReplicatedJob", "GlobalJob"]
            .iter()
            .any(|mode| spec["Mode"][mode].is_object());
        let mut original = Original {
            id: text(&service["ID"]).to_owned(),
            name: text(&spec["Name"]).to_owned(),
            spec: spec.clone(),
            ports: items(&service["Endpoint"]["Ports"]).to_vec(),
            slots: placed
                .clone()
                .filter_map(|task| {
                    Some((
                        task["Slot"].as_u64()?.try_into().ok()?,
                        task["NodeID"].as_str()?.to_owned(),
                    ))
                })
                .collect(),
            nodes: placed
                .filter_map(|task| Some(task["NodeID"].as_str()?.to_owned()))
                .collect(),
            is_stopped: false,
            is_job: has_job_mode || (completed && !restarts),
        };
        original.undo_stop();
        original
    }

    /// The specification that runs no task. `docker service rollback` restores the present one.
    pub(super) fn stopped_spec(&self) -> Value {
        let mut spec = self.spec.clone();
        spec["Labels"][STOPPED] = json!([spec["Mode"], self.nodes]).to_string().into();
        if self.data_mounts().next().is_some() {
            spec["Labels"][SLOTS] = json!(self.slots).to_string().into();
        }
        match self.is_global() {
            true => add_constraint(&mut spec, NOWHERE),
            false => spec["Mode"]["Replicated"]["Replicas"] = 0.into(),
        }
        spec
    }

    fn undo_stop(&mut self) {
        let labels = self.spec.get_mut("Labels").and_then(Value::as_object_mut);
        let [label, slots] = labels
            .map(|labels| [STOPPED, SLOTS].map(|key| labels.remove(key).unwrap_or_default()))
            .unwrap_or_default();
        let Ok((mode, nodes)) = serde_json::from_str(text(&label)) else {
            return;
        };
        // The user may have started it again and kept the label.
        self.is_stopped = self.spec["Mode"]["Replicated"]["Replicas"] == 0;
        if let Some(Value::Array(constraints)) = self.spec.pointer_mut("/TaskTemplate/Placement/Constraints") {
            self.is_stopped |= constraints.iter().any(|constraint| constraint == NOWHERE);
            constraints.retain(|constraint| constraint != NOWHERE);
        }
        if self.is_stopped {
            (self.spec["Mode"], self.nodes) = (Value::Object(mode), nodes);
            self.slots = serde_json::from_str(text(&slots)).unwrap_or_default();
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

    /// Old clients put the attachments outside the task's template.
    pub(super) fn attachments(&self) -> &[Value] {
        match items(&self.spec["TaskTemplate"]["Networks"]) {
            [] => items(&self.spec["Networks"]),
            attachments => attachments,
        }
    }

    pub(super) fn is_on(&self, network: &Value) -> bool {
        self.attachments().iter().any(|own| own["Target"] == *network)
    }

    pub(super) fn is_peer_of(&self, other: &Original) -> bool {
        self.id != other.id && other.attachments().iter().any(|theirs| self.is_on(&theirs["Target"]))
    }

    /// Named volumes and writable folders of the host.
    pub(super) fn data_mounts(&self) -> impl Iterator<Item = &Value> {
        items(&self.container()["Mounts"]).iter().filter(|mount| {
            let source = text(&mount["Source"]);
            let is_system = SYSTEM_PATHS
                .iter()
                .any(|path| std::path::Path::new(source).starts_with(path));
            match text(&mount["Type"]) {
                "bind" => mount["ReadOnly"] != true && !is_system && !source.ends_with(".sock"),
                _ => !source.is_empty(),
            }
        })
    }
}

/// Whether a task has a container, or is about to get one.
pub(super) fn is_alive(task: &Value) -> bool {
    matches!(
        text(&task["Status"]["State"]),
        "assigned" | "accepted" | "preparing" | "ready" | "starting" | "running"
    )
}

pub(super) fn add_constraint(spec: &mut Value, constraint: &str) {
    let constraints = &mut spec["TaskTemplate"]["Placement"]["Constraints"];
    *constraints = [items(constraints), &[constraint.into()]].concat().into();
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn pairs(value: &Value) -> impl Iterator<Item = (&String, &str)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key, text(value)))
}

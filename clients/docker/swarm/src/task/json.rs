//! Renders tasks as the JSON of `GET /tasks`.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    api::{NetworkInfo, TaskIds, TaskState},
    reasons::TaskReason,
};
use serde_json::{Value, json};

use super::{Task, Tasks};
use crate::{
    network,
    service::{Ids, task_template},
    time,
};

impl Tasks<'_> {
    /// Renders `tasks` as a JSON array, followed by the items of `rendered`.
    ///
    /// Tasks of the same service and generation share a specification, which is translated only once.
    pub fn to_docker_list(self, tasks: &[Task<'_>], rendered: &[Value], ids: &impl Ids) -> String {
        let mut specs = BTreeMap::new();
        let mut items = Vec::new();
        for task in tasks {
            let spec = specs.entry((&task.service.name, task.generation()));
            let spec = spec.or_insert_with(|| task_template(task.spec(), ids));
            items.push(self.with_spec(task, spec.clone()).to_string());
        }

        items.extend(rendered.iter().map(Value::to_string));
        format!("[{}]\n", items.join(","))
    }

    /// Renders the response of `GET /tasks/ID`.
    pub fn to_docker(self, task: &Task<'_>, ids: &impl Ids) -> Value {
        self.with_spec(task, task_template(task.spec(), ids))
    }

    fn with_spec(self, task: &Task<'_>, spec: Value) -> Value {
        let meta = &task.service.meta;
        let (created, updated) = task.run().map_or((meta.updated_ms, meta.updated_ms), |run| {
            (run.created_ms, run.updated_ms)
        });
        let mut json = json!({
            "ID": task.id(),
            "Version": {"Index": updated},
            "CreatedAt": time::format(created),
            "UpdatedAt": time::format(updated),
            "Labels": {},
            "ServiceID": meta.id,
            "Status": render_status(task, updated),
            "DesiredState": task.desired_state(),
            "Volumes": null,
        });

        json["Spec"] = spec;
        // Show the image that the node has really started.
        if let Some(run) = task.run()
            && task.spec().run().image.as_ref() != Some(&run.image)
        {
            json["Spec"]["ContainerSpec"]["Image"] = json!(run.image);
        }

        let slot = TaskIds::swarm_slot(task.spec(), task.listed_slot());
        if slot > 0 {
            json["Slot"] = json!(slot);
        }
        if task.node.is_some() {
            json["NodeID"] = json!(task.node_id());
        }
        if task.spec().job.is_some() {
            json["JobIteration"] = json!({"Index": task.generation()});
        }
        let attachments = self.attachments(task);
        if !attachments.is_empty() {
            json["NetworksAttachments"] = attachments.into();
        }
        json
    }

    fn attachments(self, task: &Task<'_>) -> Vec<Value> {
        if task.spec().run().host_network {
            return Vec::new();
        }
        task.spec()
            .networks
            .iter()
            .filter_map(|name| self.networks.get(name.as_str()))
            .map(|info| render_attachment(task, info))
            .collect()
    }
}

fn render_attachment(task: &Task<'_>, info: &NetworkInfo) -> Value {
    let assigned = task.run().and_then(|run| run.addresses.get(&info.name));
    let addresses = assigned.into_iter().flatten().flat_map(|address| match *address {
        IpAddr::V4(v4) => network::addresses(info, Some(v4), None),
        IpAddr::V6(v6) => network::addresses(info, None, Some(v6)),
    });
    json!({"Network": network::in_task(info), "Addresses": addresses.collect::<Vec<_>>()})
}

fn render_status(task: &Task<'_>, at_ms: u64) -> Value {
    let state = task.status.state;
    let mut json = json!({
        "Timestamp": time::format(at_ms),
        "State": task.state(),
        "Message": message(task),
        "PortStatus": {},
    });

    // `docker service ps` shows only this field, and cuts it after 30 characters, so the gist comes first.
    let left_behind = task.left_behind.map(|notice| format!("data left behind: {notice}"));
    if let Some(error) = error(task).filter(|error| !error.is_empty()).or(left_behind) {
        json["Err"] = error.into();
    }

    // Tools read the exit code of every ended task without a check.
    if state >= TaskState::Starting {
        json["ContainerStatus"] = json!({
            "ContainerID": task.run().map_or("", |run| &run.container_id),
            "PID": task.status.pid.unwrap_or(0),
            "ExitCode": task.exit_code().unwrap_or(if state == TaskState::Failed { -1 } else { 0 }),
        });
    }

    let ports = host_ports(task);
    if state == TaskState::Running && !ports.is_empty() {
        json["PortStatus"]["Ports"] = ports.into();
    }
    json
}

/// Returns `Status.Message`: netd's own message, or else Swarm's usual one for the state.
fn message<'t>(task: &'t Task<'_>) -> &'t str {
    match task.state() {
        "complete" => "finished",
        _ if !task.status.message.is_empty() => &task.status.message,
        "pending" => "pending task scheduling",
        "assigned" => "scheduler assigned task to node",
        "running" => "started",
        state => state,
    }
}

/// Returns `Status.Err`: why the task has failed or is waiting.
fn error(task: &Task<'_>) -> Option<String> {
    let message = &task.status.message;
    Some(match (task.state(), task.exit_code()) {
        ("pending", _) => format!("no suitable node ({})", task.service.service.problem.as_ref()?),
        ("failed", Some(code)) if task.status.has_reason(TaskReason::ContainerExited) => {
            format!("task: non-zero exit ({code})")
        }
        ("failed", Some(code)) if code != 0 => format!("task: non-zero exit ({code}): {message}"),
        ("failed" | "rejected" | "orphaned" | "preparing", _) => message.clone(),
        // `docker service ps` shows no other field, so a reason to wait must be here.
        ("assigned" | "accepted" | "ready", _) => message.clone(),
        ("shutdown", _) if task.desired_state() == "running" && task.status.has_reason(TaskReason::AwaitsData) => {
            message.clone()
        }
        ("running", _) if task.status.has_reason(TaskReason::AwaitsData) => {
            format!("its update {message}")
        }
        _ if task.status.exhausted => message.clone(),
        _ => return None,
    })
}

fn host_ports(task: &Task<'_>) -> Vec<Value> {
    let ports = task.service.service.host_ports(task.slot).map(|port| {
        json!({
            "Protocol": port.proto,
            "TargetPort": port.target,
            "PublishedPort": port.published,
            "PublishMode": "host",
        })
    });
    ports.collect()
}

//! Writes tasks as Docker's API gives them.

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
    /// A JSON array, which ends with `more`. It translates each specification once.
    pub fn to_docker_list(self, tasks: &[Task<'_>], more: &[Value], ids: &impl Ids) -> String {
        let (mut specs, mut items) = (BTreeMap::new(), Vec::new());
        for task in tasks {
            let spec = specs.entry((&task.service.name, task.generation()));
            let spec = spec.or_insert_with(|| task_template(task.spec(), ids));
            items.push(self.with_spec(task, spec.clone()).to_string());
        }
        items.extend(more.iter().map(Value::to_string));
        format!("[{}]\n", items.join(","))
    }

    pub fn to_docker(self, task: &Task<'_>, ids: &impl Ids) -> Value {
        self.with_spec(task, task_template(task.spec(), ids))
    }

    fn with_spec(self, task: &Task<'_>, spec: Value) -> Value {
        let meta = &task.service.meta;
        let (created, updated) = task
            .run()
            .map_or((meta.updated_ms, meta.updated_ms), |r| (r.created_ms, r.updated_ms));
        let mut json = json!({
            "ID": task.id(),
            "Version": {"Index": updated},
            "CreatedAt": time::format(created),
            "UpdatedAt": time::format(updated),
            "Labels": {},
            "ServiceID": meta.id,
            "Status": status(task, updated),
            "DesiredState": task.desired_state(),
            "Volumes": null,
        });
        json["Spec"] = spec;
        if let Some(run) = task
            .run()
            .filter(|run| task.spec().run().image.as_ref() != Some(&run.image))
        {
            json["Spec"]["ContainerSpec"]["Image"] = json!(run.image);
        }
        let (slot, attachments) = (
            TaskIds::swarm_slot(task.spec(), task.listed_slot()),
            self.attachments(task),
        );
        for (key, present, value) in [
            ("Slot", slot > 0, json!(slot)),
            ("NodeID", task.node.is_some(), json!(task.node_id())),
            (
                "JobIteration",
                task.spec().job.is_some(),
                json!({"Index": task.generation()}),
            ),
            ("NetworksAttachments", !attachments.is_empty(), attachments.into()),
        ] {
            if present {
                json[key] = value;
            }
        }
        json
    }

    fn attachments(self, task: &Task<'_>) -> Vec<Value> {
        let names = task.spec().networks.iter().filter(|_| !task.spec().run().host_network);
        let attachment = |info: &NetworkInfo| {
            let own = task.run().and_then(|run| run.addresses.get(&info.name));
            let addresses = own.into_iter().flatten().flat_map(|address| match *address {
                IpAddr::V4(v4) => network::addresses(info, Some(v4), None),
                IpAddr::V6(v6) => network::addresses(info, None, Some(v6)),
            });
            json!({"Network": network::in_task(info), "Addresses": addresses.collect::<Vec<_>>()})
        };
        names
            .filter_map(|name| self.networks.get(name.as_str()))
            .map(attachment)
            .collect()
    }
}

fn status(task: &Task<'_>, at_ms: u64) -> Value {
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

//! The steps of `netctl import swarm`, and the line that shows each in the plan.

use std::{collections::BTreeMap, fmt, time::Duration};

use model::{Name, NodeId, PortRange, PortSpec};
use serde_json::Value;

use super::source::{Original, json_items, json_str};

/// One action of an import. Each `Value` is a request body in Swarm's JSON.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    LabelNode {
        id: NodeId,
        hostname: String,
        /// `None` removes a label.
        labels: BTreeMap<String, Option<String>>,
    },
    CreateNetwork(Value),
    CreateConfig(Value),
    CreateService(Value),
    UpdateService(Value),
    /// Tells netd which node has the data of each slot.
    SetHomes(Name, BTreeMap<u32, NodeId>),
    /// Waits until the imported service is ready.
    AwaitService(Name),
    /// Publishes automatic ports on 127.0.0.1, in place of those that Swarm holds.
    OpenTrialPorts(Name, Vec<PortSpec>),
    /// Publishes a port that Swarm holds, which moves new connections to netd.
    TakePort(Name, PortSpec),
    TakeRange(Name, PortRange),
    /// Removes the automatic port that the service had while Swarm held the real one.
    CloseTrialPort(Name, PortSpec),
    /// Gives Swarm's open connections time to finish.
    Drain(Duration),
    /// Stops the service in the swarm. No other step changes the swarm.
    StopOriginal {
        original: Original,
        /// Whether netd's copy is tied to the original's nodes, which then must not have changed since the plan.
        pinned: bool,
    },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::LabelNode { hostname, labels, .. } => {
                write!(f, "label node {hostname}:")?;
                labels.iter().try_for_each(|(key, value)| match value {
                    Some(value) => write!(f, " {key}={value}"),
                    None => write!(f, " without {key}"),
                })
            }
            Step::CreateNetwork(body) => write!(f, "create network {}, with a new subnet", json_str(&body["Name"])),
            Step::CreateConfig(body) => write!(f, "create config {}", json_str(&body["Name"])),
            Step::CreateService(body) => write!(f, "create service {}", summarise_service(body)),
            Step::UpdateService(body) => write!(f, "update service {}", summarise_service(body)),
            Step::SetHomes(name, _) => write!(f, "keep each slot of {name} on the node with its data"),
            Step::AwaitService(name) => write!(f, "wait until {name} is ready"),
            Step::OpenTrialPorts(name, ports) => {
                let ports = Vec::from_iter(
                    ports
                        .iter()
                        .map(|port| format!("{name}:{} on {}", port.target, port.on)),
                );
                write!(f, "open a trial port of {}", ports.join(", and of "))
            }
            Step::TakePort(name, port) => write!(f, "take port {} for {name}", port.key()),
            Step::TakeRange(name, range) => write!(f, "take ports {} for {name}", range.key()),
            Step::CloseTrialPort(name, port) => write!(f, "close the trial port of {name}:{}", port.target),
            Step::Drain(time) => write!(f, "leave the swarm {time:?} for its open connections"),
            Step::StopOriginal { original, .. } => write!(f, "STOP {} in the swarm", original.name),
        }
    }
}

/// The most ports that a service's line lists.
const MAX_PORTS: usize = 20;

/// Describes a service as `web: nginx:1.27, replicas 3, port auto:80, node.role==worker`.
fn summarise_service(body: &Value) -> String {
    let task = &body["TaskTemplate"];
    let image = json_str(&task["ContainerSpec"]["Image"]).split('@').next();
    let mode = match body["Mode"]["Replicated"]["Replicas"].as_u64() {
        Some(replicas) => format!("replicas {replicas}"),
        None if body["Mode"]["Global"].is_object() => "global".to_owned(),
        None => "job".to_owned(),
    };
    let mut parts = vec![image.unwrap_or_default().to_owned(), mode];

    let ports = json_items(&body["EndpointSpec"]["Ports"]);
    for port in ports.iter().take(MAX_PORTS) {
        parts.push(match port["PublishedPort"].as_u64() {
            None | Some(0) => format!("port auto:{}", port["TargetPort"]),
            Some(published) => format!("port {published}:{}", port["TargetPort"]),
        });
    }
    if ports.len() > MAX_PORTS {
        parts.push(format!("{} more ports", ports.len() - MAX_PORTS));
    }

    parts.extend(
        json_items(&task["Placement"]["Constraints"])
            .iter()
            .map(|rule| json_str(rule).to_owned()),
    );
    format!("{}: {}", json_str(&body["Name"]), parts.join(", "))
}

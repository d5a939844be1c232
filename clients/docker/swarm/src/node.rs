//! Renders, filters and updates nodes for the `/nodes` routes of Docker's API.
//!
//! What Swarm reports about a node's Docker engine comes from an [`EngineDescription`] in the node's annotations.

use std::collections::BTreeMap;

use model::{
    api::{EngineDescription, NodeChange, NodeHealth, NodeInfo},
    intent::{Availability, Role},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{Error, Filters, Result, lookup, time};

/// The filter keys that `GET /nodes` accepts.
pub const FILTERS: &[&str] = &["id", "name", "role", "membership", "label", "node.label"];
/// The annotation that holds `Spec.Name`.
const NAME_ANNOTATION: &str = "docker.name";
const NANO_CPUS_PER_MILLI: u64 = 1_000_000;

pub fn id(node: &NodeInfo) -> String {
    node.meta.id.clone()
}

/// Finds a node by its id, its hostname, or a prefix of its id.
pub fn find<'a>(nodes: impl IntoIterator<Item = &'a NodeInfo>, reference: &str) -> Result<&'a NodeInfo> {
    lookup(
        "node",
        reference,
        nodes.into_iter().map(|node| (&node.meta.id, &node.hostname, node)),
    )
}

/// Returns the node's `Status.State`.
pub fn state(node: &NodeInfo) -> &'static str {
    match node.health {
        NodeHealth::Ready => "ready",
        NodeHealth::DaemonDown | NodeHealth::Down => "down",
        NodeHealth::Unknown => "unknown",
    }
}

/// Returns a manager's `ManagerStatus.Reachability`, or `None` for a worker.
pub fn reachability(node: &NodeInfo) -> Option<&'static str> {
    if node.role != Role::Manager {
        return None;
    }
    Some(match node.health {
        NodeHealth::Ready => "reachable",
        NodeHealth::DaemonDown | NodeHealth::Down => "unreachable",
        NodeHealth::Unknown => "unknown",
    })
}

/// Returns the node's `Status.Addr`, which is empty if no address is known.
pub fn address(node: &NodeInfo) -> String {
    let reported = || node.machine.address.map(|address| address.to_string());
    node.addr.clone().or_else(reported).unwrap_or_default()
}

/// Refuses unknown values of the filters `role` and `membership`.
pub fn check_filters(filters: &Filters) -> Result<()> {
    for (key, known) in [("role", ["manager", "worker"]), ("membership", ["accepted", "pending"])] {
        if let Some(bad) = filters
            .values(key)
            .iter()
            .find(|value| !known.contains(&&*value.to_lowercase()))
        {
            return Err(Error::invalid(format!("Invalid {key} filter: '{bad}'")));
        }
    }
    Ok(())
}

/// Whether the node passes all filters. As in Swarm, `label` refers to the engine's labels.
pub fn matches(node: &NodeInfo, filters: &Filters) -> bool {
    filters.prefix("id", &node.meta.id)
        && filters.prefix("name", &node.hostname)
        && filters.any("role", |wanted| parse_role(wanted) == Ok(node.role))
        && filters.any("membership", |wanted| wanted.eq_ignore_ascii_case("accepted"))
        && filters.labels("node.label", &node.labels)
        && filters.labels(
            "label",
            &EngineDescription::of(&node.annotations).unwrap_or_default().labels,
        )
}

/// Renders `Description.Engine`. A node without Docker shows netd's version.
fn render_engine(node: &NodeInfo) -> Value {
    let mut engine = EngineDescription::of(&node.annotations).unwrap_or_default();
    if engine.version.is_empty() {
        engine.version = format!("netd-{}", node.version.as_deref().unwrap_or("unknown"));
    }
    for (kind, name) in [("Network", "overlay"), ("Volume", "local")] {
        engine.plugins.entry(kind.into()).or_default().insert(name.into());
    }

    let plugins = engine
        .plugins
        .iter()
        .flat_map(|(kind, names)| names.iter().map(move |name| json!({"Type": kind, "Name": name})));
    let mut object = json!({"EngineVersion": engine.version, "Plugins": plugins.collect::<Value>()});
    if !engine.labels.is_empty() {
        object["Labels"] = json!(engine.labels);
    }
    object
}

fn generic_resources(node: &NodeInfo) -> Vec<Value> {
    let mut resources = Vec::new();
    for (kind, resource) in EngineDescription::of(&node.annotations).unwrap_or_default().resources {
        if resource.names.is_empty() {
            resources.push(json!({"DiscreteResourceSpec": {"Kind": kind, "Value": resource.count}}));
        }
        for name in &resource.names {
            resources.push(json!({"NamedResourceSpec": {"Kind": kind, "Value": name}}));
        }
    }
    resources
}

/// Renders a node for `GET /nodes`. `tls` is the cluster's `TLSInfo`.
pub fn to_docker(node: &NodeInfo, tls: &Value) -> Value {
    let NodeInfo { meta, machine, .. } = node;
    let mut object = json!({
        "ID": meta.id,
        "Version": {"Index": meta.version},
        "CreatedAt": time::format(meta.created_ms),
        "UpdatedAt": time::format(meta.updated_ms),
        "Spec": {"Labels": node.labels, "Role": node.role, "Availability": node.availability},
        "Description": {
            "Hostname": node.hostname,
            "Platform": {"Architecture": machine.arch, "OS": machine.os},
            "Resources": {
                "NanoCPUs": machine.capacity.cpu_milli.saturating_mul(NANO_CPUS_PER_MILLI),
                "MemoryBytes": machine.capacity.memory,
            },
            "Engine": render_engine(node),
            "TLSInfo": tls,
        },
        "Status": {"State": state(node), "Addr": address(node)},
    });

    let resources = generic_resources(node);
    if !resources.is_empty() {
        object["Description"]["Resources"]["GenericResources"] = resources.into();
    }
    if let Some(name) = node.annotations.get(NAME_ANNOTATION) {
        object["Spec"]["Name"] = json!(name);
    }

    match node.health {
        NodeHealth::DaemonDown => object["Status"]["Message"] = json!("netd is silent; its tasks keep their traffic"),
        NodeHealth::Down => object["Status"]["Message"] = json!("heartbeat failure"),
        NodeHealth::Ready | NodeHealth::Unknown => {}
    }
    if let Some(reachability) = reachability(node) {
        let address = node.manager_addr.as_deref().unwrap_or_default();
        object["ManagerStatus"] = json!({"Reachability": reachability, "Addr": address});
        if node.leader {
            object["ManagerStatus"]["Leader"] = json!(true);
        }
    }
    object
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    role: String,
    availability: String,
}

/// Converts the body of a node's update to the change of its settings, and the role that it should have.
pub fn from_docker(node: &NodeInfo, spec: &Value) -> Result<(NodeChange, Role)> {
    let spec: Spec = crate::json::from_value(spec)?;
    let role = parse_role(&spec.role)?;

    // The change removes every current label, except those that the body sets again.
    let removed = node.labels.keys().map(|key| (key.clone(), None));
    let set = spec.labels.into_iter().map(|(key, value)| (key, Some(value)));
    let mut change = NodeChange {
        availability: Some(parse_availability(&spec.availability)?),
        labels: removed.chain(set).collect(),
        ..NodeChange::default()
    };

    let name = Some(spec.name).filter(|name| !name.is_empty());
    if name.as_ref() != node.annotations.get(NAME_ANNOTATION) {
        change.annotations.insert(NAME_ANNOTATION.to_owned(), name);
    }
    Ok((change, role))
}

fn parse_role(text: &str) -> Result<Role> {
    Role::deserialize(json!(text.to_lowercase())).map_err(|_| Error::invalid(format!("invalid Role: {text:?}")))
}

pub fn parse_availability(text: &str) -> Result<Availability> {
    Availability::deserialize(json!(text.to_lowercase()))
        .map_err(|_| Error::invalid(format!("invalid Availability: {text:?}")))
}

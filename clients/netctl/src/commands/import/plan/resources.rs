//! Plans what services refer to: node labels, networks, configs and secrets. An `Err` says why one cannot be had.

use std::collections::BTreeMap;

use model::{api::NodeView, intent::Availability};
use serde_json::{Value, json};

use super::inputs::{Inputs, hostname};
use crate::{
    commands::import::{
        source::{Original, items, pairs, text},
        step::Step,
    },
    shell_words::quoted,
};

/// The labels of the swarm's node on the same host.
pub(super) fn node_labels(inputs: Inputs, own: &NodeView) -> BTreeMap<String, Option<String>> {
    let on_host = |node: &&Value| inputs.twin(node).is_some_and(|twin| twin.id == own.id);
    // A host that left the swarm and joined again is listed twice.
    let nodes = inputs.swarm.nodes.iter().filter(on_host);
    let node = nodes
        .max_by_key(|node| text(&node["CreatedAt"]))
        .unwrap_or(&Value::Null);
    pairs(&node["Spec"]["Labels"])
        .map(|(key, value)| (key.clone(), Some(value.to_owned())))
        .collect()
}

pub(super) fn node_notes(inputs: Inputs, notes: &mut Vec<String>) {
    for node in inputs
        .swarm
        .nodes
        .iter()
        .filter(|node| node["Status"]["State"] == "ready")
    {
        let (name, spec) = (hostname(node), &node["Spec"]);
        let Some(twin) = inputs.twin(node) else {
            let labels: String = pairs(&spec["Labels"])
                .map(|(key, value)| format!("; label {key}={value} is not imported"))
                .collect();
            notes.push(format!(
                "node {name} is not in this cluster, so its ports close at the hand-over{labels}"
            ));
            continue;
        };
        if json!(twin.role) != spec["Role"] {
            notes.push(format!(
                "node {name} is a {} only in the swarm, which matters for node.role",
                text(&spec["Role"])
            ));
        }
        if spec["Availability"] != "active" && twin.availability == Availability::Active {
            notes.push(format!(
                "node {name} takes no tasks in the swarm; try: netctl node drain {}",
                twin.hostname
            ));
        }
    }
}

pub(super) fn network(inputs: Inputs, network: &Value, notes: &mut Vec<String>) -> Result<Option<Step>, String> {
    let (name, driver) = (text(&network["Name"]), text(&network["Driver"]));
    if matches!(name, "host" | "bridge") {
        return Ok(None);
    }
    if let Some(own) = inputs
        .cluster
        .networks
        .iter()
        .find(|own| own.name.as_str().eq_ignore_ascii_case(name))
    {
        return match network["Internal"] == true && !own.network.internal {
            true => Err(format!(
                "network {name} exists here, but is not internal; try: netctl network rm {name}"
            )),
            false => Ok(None),
        };
    }
    if driver != "overlay" {
        return Err(format!(
            "network {name} has the driver {driver:?}; for an overlay, try: netctl network create {name}"
        ));
    }
    // A subnet from netd's pool has a block for each node, unlike Swarm's /24.
    let mut body = json!({});
    for key in [
        "Name",
        "Driver",
        "Internal",
        "Attachable",
        "EnableIPv6",
        "Labels",
        "Options",
    ] {
        body[key] = network[key].clone();
    }
    if let Some(options) = body["Options"].as_object_mut() {
        options.remove("com.docker.network.driver.overlay.vxlanid_list");
    }
    let creation =
        netd_swarm::network::from_docker(&body).map_err(|error| format!("network {name}: {}", error.message))?;
    notes.extend(
        creation
            .warnings
            .iter()
            .map(|warning| format!("network {name}: {warning}")),
    );
    Ok(Some(Step::CreateNetwork(body)))
}

pub(super) fn config(inputs: Inputs, spec: &Value) -> Result<Option<Step>, String> {
    let name = text(&spec["Name"]);
    match inputs.cluster.configs.iter().find(|own| own.name == name) {
        None => Ok(Some(Step::CreateConfig(spec.clone()))),
        Some(own) if json!(own.data) == spec["Data"] => Ok(None),
        Some(_) => Err(format!(
            "config {name} exists here with other content; try: netctl config rm {name}"
        )),
    }
}

/// Swarm's API reveals no secret, so the user must create it.
pub(super) fn secret(inputs: Inputs, spec: &Value) -> Result<Option<Step>, String> {
    let name = text(&spec["Name"]);
    if inputs.cluster.secrets.iter().any(|own| own.name == name) {
        return Ok(None);
    }
    let mut words = ["netctl", "secret", "create", name].map(String::from).to_vec();
    words.extend(pairs(&spec["Labels"]).map(|(key, value)| format!("--label={key}={value}")));
    // A task has only the expanded form of a template.
    let is_template = spec["Templating"].is_object();
    words.extend(is_template.then(|| "--template".to_owned()));
    let reader = inputs
        .swarm
        .services
        .iter()
        .find_map(|service| read_from_task(inputs, service, name));
    Err(match reader.filter(|_| !is_template) {
        Some(reader) => format!("secret {name} is missing; {reader} | {} -", quoted(&words)),
        None => format!("secret {name} is missing; try: {} FILE", quoted(&words)),
    })
}

/// The node and the command that print a secret of a service.
fn read_from_task(inputs: Inputs, service: &Original, secret: &str) -> Option<String> {
    let reference = items(&service.container()["Secrets"])
        .iter()
        .find(|file| file["SecretName"] == secret)?;
    let nodes = service.nodes.iter().filter(|_| !service.is_job && !service.is_stopped);
    let node = nodes
        .map(|id| inputs.node(id))
        .max_by_key(|node| node["Spec"]["Role"] == "manager")?;
    let path = std::path::Path::new("/run/secrets").join(text(&reference["File"]["Name"]));
    Some(format!(
        "on {}: docker exec -u 0 $(docker ps -qf label=com.docker.swarm.service.id={} | head -1) cat {}",
        hostname(node),
        service.id,
        quoted(&[path.display().to_string()])
    ))
}

//! Plans the import of what services refer to: node labels, networks, configs and secrets.
//!
//! The functions for the last three return the step that creates the resource, `None` if no step is needed,
//! or an error that tells the user why it cannot be imported.

use std::collections::BTreeMap;

use model::{api::NodeView, intent::Availability};
use netd_util::shell::{Word, quote_words};
use serde_json::{Value, json};

use super::inputs::{Inputs, hostname};
use crate::commands::import::{
    source::{Original, json_items, json_pairs, json_str},
    step::Step,
};

/// Returns the labels that the host of `netd_node` has in the swarm.
pub(super) fn node_labels(inputs: Inputs, netd_node: &NodeView) -> BTreeMap<String, Option<String>> {
    let on_host = |node: &&Value| inputs.netd_node_for(node).is_some_and(|found| found.id == netd_node.id);
    // A host that left the swarm and joined again is listed twice.
    let nodes = inputs.swarm.nodes.iter().filter(on_host);
    let node = nodes
        .max_by_key(|node| json_str(&node["CreatedAt"]))
        .unwrap_or(&Value::Null);
    json_pairs(&node["Spec"]["Labels"])
        .map(|(key, value)| (key.clone(), Some(value.to_owned())))
        .collect()
}

/// Adds a note for each ready node of the swarm that netd lacks, or that has another role or availability
/// there.
pub(super) fn note_node_differences(inputs: Inputs, notes: &mut Vec<String>) {
    for node in inputs
        .swarm
        .nodes
        .iter()
        .filter(|node| node["Status"]["State"] == "ready")
    {
        let name = hostname(node);
        let spec = &node["Spec"];
        let Some(netd_node) = inputs.netd_node_for(node) else {
            let labels: String = json_pairs(&spec["Labels"])
                .map(|(key, value)| format!("; label {key}={value} is not imported"))
                .collect();
            notes.push(format!(
                "node {name} is not in this cluster, so its ports close at the hand-over{labels}"
            ));
            continue;
        };

        if json!(netd_node.role) != spec["Role"] {
            notes.push(format!(
                "node {name} is a {} only in the swarm, which matters for node.role",
                json_str(&spec["Role"])
            ));
        }
        if spec["Availability"] != "active" && netd_node.availability == Availability::Active {
            notes.push(format!(
                "node {name} takes no tasks in the swarm; try: netctl node drain {}",
                Word(&netd_node.hostname)
            ));
        }
    }
}

pub(super) fn plan_network(inputs: Inputs, network: &Value, notes: &mut Vec<String>) -> Result<Option<Step>, String> {
    let name = json_str(&network["Name"]);
    let driver = json_str(&network["Driver"]);
    if matches!(name, "host" | "bridge") {
        return Ok(None);
    }

    if let Some(existing) = inputs
        .cluster
        .networks
        .iter()
        .find(|existing| existing.name.as_str().eq_ignore_ascii_case(name))
    {
        return if network["Internal"] == true && !existing.network.internal {
            Err(format!(
                "network {name} exists here, but is not internal; try: netctl network rm {name}",
                name = Word(&name)
            ))
        } else {
            Ok(None)
        };
    }
    if driver != "overlay" {
        return Err(format!(
            "network {name} has the driver {driver:?}; for an overlay, try: netctl network create {name}",
            name = Word(&name)
        ));
    }

    // The subnet is not copied: one from netd's pool has room for an address block per node, unlike Swarm's /24.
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

pub(super) fn plan_config(inputs: Inputs, spec: &Value) -> Result<Option<Step>, String> {
    let name = json_str(&spec["Name"]);
    match inputs.cluster.configs.iter().find(|existing| existing.name == name) {
        None => Ok(Some(Step::CreateConfig(spec.clone()))),
        Some(existing) if json!(existing.data) == spec["Data"] => Ok(None),
        Some(_) => Err(format!(
            "config {name} exists here with other content; try: netctl config rm {name}",
            name = Word(&name)
        )),
    }
}

/// Checks that a secret exists in netd. Swarm's API reveals no secret, so the user must create it.
pub(super) fn check_secret(inputs: Inputs, spec: &Value) -> Result<Option<Step>, String> {
    let name = json_str(&spec["Name"]);
    if inputs.cluster.secrets.iter().any(|existing| existing.name == name) {
        return Ok(None);
    }

    let mut words = ["netctl", "secret", "create", name].map(String::from).to_vec();
    words.extend(json_pairs(&spec["Labels"]).map(|(key, value)| format!("--label={key}={value}")));
    let reader = if spec["Templating"].is_object() {
        words.push("--template".to_owned());
        // A task has only the expanded form of a template.
        None
    } else {
        inputs
            .swarm
            .services
            .iter()
            .find_map(|service| command_to_read_secret(inputs, service, name))
    };
    Err(match reader {
        Some(reader) => format!("secret {name} is missing; {reader} | {} -", quote_words(&words)),
        None => format!("secret {name} is missing; try: {} FILE", quote_words(&words)),
    })
}

/// Tells where and how to print a secret from a task of `service`. `None` if no running task has it.
fn command_to_read_secret(inputs: Inputs, service: &Original, secret: &str) -> Option<String> {
    if service.is_job || service.is_stopped {
        return None;
    }

    let reference = json_items(&service.container()["Secrets"])
        .iter()
        .find(|file| file["SecretName"] == secret)?;
    let node = service
        .nodes
        .iter()
        .map(|id| inputs.node(id))
        .max_by_key(|node| node["Spec"]["Role"] == "manager")?;
    let path = std::path::Path::new("/run/secrets").join(json_str(&reference["File"]["Name"]));
    let read = format!(
        "docker exec -u 0 $(docker ps -qf label=com.docker.swarm.service.id={} | head -1) cat {}",
        Word(&service.id),
        Word(path.display())
    );

    let host = hostname(node);
    if node["Spec"]["Role"] == "manager" {
        return Some(format!("on {host}: {read}"));
    }
    // A worker is confined, so it cannot create the secret itself.
    let remote = ["ssh".to_owned(), host.to_string(), read];
    Some(format!("on a manager: {}", quote_words(&remote)))
}

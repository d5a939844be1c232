//! Converts a service of a stack file into Swarm's `ServiceSpec`, exactly as Docker's client does.
//!
//! The service must have passed [`crate::long_form`]. `container` and `deploy` convert the larger parts.

mod container;
mod deploy;

use serde_json::{Value, json};

use crate::error::Result;
use crate::namespace::{IMAGE_LABEL, Namespace, is_predefined};
use crate::tree::{entries, if_present, integer, is_empty, items, omit_empty, omit_empty_except, text};

/// Converts the service named `key`. `image` is its normalized image reference.
pub(crate) fn build_spec(namespace: Namespace, key: &str, service: &Value, image: &str) -> Result<Value> {
    let deploy = &service["deploy"];
    let mut labels = namespace.labels(deploy);
    labels[IMAGE_LABEL] = service["image"].clone();

    let task = json!({
        "ContainerSpec": container::build_spec(namespace, service, image)?,
        "Resources": deploy::resources(&deploy["resources"])?,
        "RestartPolicy": deploy::restart_policy(service)?,
        "Placement": deploy::placement(&deploy["placement"]),
        "Networks": network_attachments(namespace, key, service)?,
        "LogDriver": if_present(&service["logging"], log_driver),
        "ForceUpdate": 0,
    });

    let spec = json!({
        "Name": namespace.name(key, service),
        "Labels": labels,
        "TaskTemplate": omit_empty_except(
            &["Resources", "RestartPolicy", "Placement", "LogDriver", "ForceUpdate"],
            task,
        ),
        "Mode": deploy::mode(deploy)?,
        "UpdateConfig": if_present(&deploy["update_config"], deploy::rollout),
        "RollbackConfig": if_present(&deploy["rollback_config"], deploy::rollout),
        "EndpointSpec": endpoint_spec(service),
    });
    Ok(omit_empty_except(&["EndpointSpec"], spec))
}

fn log_driver(logging: &Value) -> Value {
    omit_empty(json!({"Name": logging["driver"], "Options": logging["options"]}))
}

/// The keys of the networks that a service joins.
pub(crate) fn network_keys(service: &Value) -> Vec<&str> {
    if is_empty(&service["networks"]) {
        return vec!["default"];
    }
    entries(&service["networks"]).map(|(key, _)| key.as_str()).collect()
}

/// Lists the service's networks, sorted by name. Its key becomes an alias on each user-defined one.
fn network_attachments(namespace: Namespace, key: &str, service: &Value) -> Result<Vec<Value>> {
    let mut attachments = Vec::new();
    for network in network_keys(service) {
        let (target, _) = namespace.find("network", network)?;
        let options = &service["networks"][network];
        let mut aliases = items(&options["aliases"]).to_vec();
        if !is_predefined(&target) {
            aliases.push(key.into());
        }
        let attachment = json!({"Target": target, "Aliases": aliases, "DriverOpts": options["driver_opts"]});
        attachments.push(omit_empty(attachment));
    }
    attachments.sort_by(|a, b| text(&a["Target"]).cmp(text(&b["Target"])));
    Ok(attachments)
}

fn port_config(port: &Value) -> Value {
    omit_empty(json!({
        "Protocol": port["protocol"],
        "TargetPort": integer(&port["target"]),
        "PublishedPort": integer(&port["published"]),
        "PublishMode": port["mode"],
    }))
}

fn endpoint_spec(service: &Value) -> Value {
    let mut ports: Vec<Value> = items(&service["ports"]).iter().map(port_config).collect();
    ports.sort_by_key(|port| port["PublishedPort"].as_i64());
    let mode = text(&service["deploy"]["endpoint_mode"]).to_lowercase();
    omit_empty(json!({"Mode": mode, "Ports": ports}))
}

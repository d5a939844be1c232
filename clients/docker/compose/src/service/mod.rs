//! A service in long form as Swarm's `ServiceSpec`.

mod container;
mod deploy;

use serde_json::{Value, json};

use crate::error::Result;
use crate::namespace::{IMAGE_LABEL, Namespace, is_predefined};
use crate::tree::{entries, if_present, integer, is_empty, items, omit_empty, text};

pub(crate) fn body(namespace: Namespace, key: &str, service: &Value, image: &str) -> Result<Value> {
    let deploy = &service["deploy"];
    let mut labels = namespace.labels(deploy);
    labels[IMAGE_LABEL] = service["image"].clone();
    let log_driver =
        |logging: &Value| omit_empty(&[], json!({"Name": logging["driver"], "Options": logging["options"]}));
    let task = json!({
        "ContainerSpec": container::spec(namespace, service, image)?,
        "Resources": deploy::resources(&deploy["resources"])?,
        "RestartPolicy": deploy::restart_policy(service)?,
        "Placement": deploy::placement(&deploy["placement"]),
        "Networks": attachments(namespace, key, service)?,
        "LogDriver": if_present(&service["logging"], log_driver),
        "ForceUpdate": 0,
    });
    let spec = json!({
        "Name": namespace.name(key, service),
        "Labels": labels,
        "TaskTemplate": omit_empty(&["Resources", "RestartPolicy", "Placement", "LogDriver", "ForceUpdate"], task),
        "Mode": deploy::mode(deploy)?,
        "UpdateConfig": if_present(&deploy["update_config"], deploy::rollout),
        "RollbackConfig": if_present(&deploy["rollback_config"], deploy::rollout),
        "EndpointSpec": endpoint(service),
    });
    Ok(omit_empty(&["EndpointSpec"], spec))
}

/// The keys of the networks that a service joins.
pub(crate) fn networks(service: &Value) -> Vec<&str> {
    match is_empty(&service["networks"]) {
        true => vec!["default"],
        false => entries(&service["networks"]).map(|(key, _)| key.as_str()).collect(),
    }
}

fn attachments(namespace: Namespace, key: &str, service: &Value) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for network in networks(service) {
        let (target, _) = namespace.find("network", network)?;
        let options = &service["networks"][network];
        let mut aliases = items(&options["aliases"]).to_vec();
        if !is_predefined(&target) {
            aliases.push(key.into());
        }
        let attachment = json!({"Target": target, "Aliases": aliases, "DriverOpts": options["driver_opts"]});
        all.push(omit_empty(&[], attachment));
    }
    all.sort_by(|a, b| text(&a["Target"]).cmp(text(&b["Target"])));
    Ok(all)
}

fn endpoint(service: &Value) -> Value {
    let port = |port: &Value| {
        let fields = json!({
            "Protocol": port["protocol"],
            "TargetPort": integer(&port["target"]),
            "PublishedPort": integer(&port["published"]),
            "PublishMode": port["mode"],
        });
        omit_empty(&[], fields)
    };
    let mut ports: Vec<Value> = items(&service["ports"]).iter().map(port).collect();
    ports.sort_by_key(|port| port["PublishedPort"].as_i64());
    let mode = text(&service["deploy"]["endpoint_mode"]).to_lowercase();
    omit_empty(&[], json!({"Mode": mode, "Ports": ports}))
}

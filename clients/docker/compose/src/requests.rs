//! Converts a loaded stack file into the requests that create its networks, secrets, configs and services.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::namespace::{Namespace, is_predefined};
use crate::tree::{entries, items, omit_empty, text, text_or};
use crate::{files, image, service};

/// The bodies for the `create` routes of Docker's API. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Requests {
    /// Networks that must exist already.
    pub external_networks: BTreeSet<String>,
    pub networks: Vec<Value>,
    pub secrets: Vec<Value>,
    pub configs: Vec<Value>,
    /// They refer to networks, secrets and configs by name. The ids are empty.
    pub services: Vec<Value>,
}

/// Builds all requests of a stack. A network that no service uses is left out.
pub(crate) fn build(namespace: Namespace) -> Result<Requests> {
    if namespace
        .stack
        .chars()
        .all(|c| c.is_whitespace() || c == '"' || c == '\'')
    {
        return Err(Error::unusable_input(format!(
            "invalid stack name: {:?}",
            namespace.stack
        )));
    }

    let mut requests = Requests {
        secrets: files::create_bodies(namespace, "secrets")?,
        configs: files::create_bodies(namespace, "configs")?,
        ..Requests::default()
    };

    let mut networks = BTreeMap::new();
    for (key, service) in entries(&namespace.document["services"]) {
        let image = image::normalize(text(&service["image"]))
            .map_err(|e| e.context(format!("invalid image reference for service {key}")))?;
        let body =
            service::build_spec(namespace, key, service, &image).map_err(|e| e.context(format!("service {key}")))?;
        requests.services.push(body);
        for key in service::network_keys(service) {
            let (name, definition) = namespace.find("network", key)?;
            networks.insert(name, definition);
        }
    }

    for (name, definition) in networks {
        if definition["external"] != true {
            requests.networks.push(network_body(namespace, &name, definition));
        } else if !is_predefined(&name) {
            requests.external_networks.insert(name);
        }
    }
    Ok(requests)
}

fn network_body(namespace: Namespace, name: &str, network: &Value) -> Value {
    json!({
        "Name": name,
        "Driver": text_or(&network["driver"], "overlay"),
        "Options": network["driver_opts"],
        "IPAM": ipam_body(&network["ipam"]),
        "Internal": network["internal"] == true,
        "Attachable": network["attachable"] == true,
        "Labels": namespace.labels(network),
        "Scope": "",
        "Ingress": false,
        "ConfigOnly": false,
        "ConfigFrom": null,
    })
}

/// Converts a network's address management. Returns null if the file sets neither a driver nor a pool.
fn ipam_body(ipam: &Value) -> Value {
    let driver = text(&ipam["driver"]);
    let pools: Vec<Value> = items(&ipam["config"]).iter().map(pool_body).collect();
    if driver.is_empty() && pools.is_empty() {
        return Value::Null;
    }

    let config = if pools.is_empty() { Value::Null } else { pools.into() };
    json!({"Driver": driver, "Options": null, "Config": config})
}

fn pool_body(pool: &Value) -> Value {
    omit_empty(json!({
        "Subnet": pool["subnet"],
        "IPRange": pool["ip_range"],
        "Gateway": pool["gateway"],
        "AuxiliaryAddresses": pool["aux_addresses"],
    }))
}

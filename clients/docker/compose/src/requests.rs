//! Everything that a stack asks a cluster for.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::error::{Result, refuse};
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

pub(crate) fn of(namespace: Namespace) -> Result<Requests> {
    if namespace
        .stack
        .chars()
        .all(|c| c.is_whitespace() || c == '"' || c == '\'')
    {
        refuse!("invalid stack name: {:?}", namespace.stack);
    }
    let mut requests = Requests {
        secrets: files::bodies(namespace, "secrets")?,
        configs: files::bodies(namespace, "configs")?,
        ..Requests::default()
    };
    let mut networks = BTreeMap::new();
    for (key, service) in entries(&namespace.document["services"]) {
        let image = image::normalize(text(&service["image"]))
            .map_err(|e| e.within(format!("invalid image reference for service {key}")))?;
        let body = service::body(namespace, key, service, &image).map_err(|e| e.within(format!("service {key}")))?;
        requests.services.push(body);
        for key in service::networks(service) {
            let (name, definition) = namespace.find("network", key)?;
            networks.insert(name, definition);
        }
    }
    for (name, definition) in networks {
        if definition["external"] != true {
            requests.networks.push(network(namespace, &name, definition));
        } else if !is_predefined(&name) {
            requests.external_networks.insert(name);
        }
    }
    Ok(requests)
}

fn network(namespace: Namespace, name: &str, network: &Value) -> Value {
    json!({
        "Name": name,
        "Driver": text_or(&network["driver"], "overlay"),
        "Options": network["driver_opts"],
        "IPAM": ipam(&network["ipam"]),
        "Internal": network["internal"] == true,
        "Attachable": network["attachable"] == true,
        "Labels": namespace.labels(network),
        "Scope": "",
        "Ingress": false,
        "ConfigOnly": false,
        "ConfigFrom": null,
    })
}

fn ipam(ipam: &Value) -> Value {
    let pool = |pool: &Value| {
        let fields = json!({
            "Subnet": pool["subnet"],
            "IPRange": pool["ip_range"],
            "Gateway": pool["gateway"],
            "AuxiliaryAddresses": pool["aux_addresses"],
        });
        omit_empty(&[], fields)
    };
    let pools: Vec<Value> = items(&ipam["config"]).iter().map(pool).collect();
    match (text(&ipam["driver"]), (!pools.is_empty()).then_some(pools)) {
        ("", None) => Value::Null,
        (driver, pools) => json!({"Driver": driver, "Options": null, "Config": pools}),
    }
}

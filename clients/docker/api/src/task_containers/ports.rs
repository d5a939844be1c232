//! Shows the ports of a task's container, which netd publishes without dockerd.
//!
//! As in Swarm, only ports in host mode count as published by the container.

use std::collections::BTreeMap;

use model::{EndpointId, spec::PublishAddress};
use serde_json::{Value, json};

use crate::mirror::Cluster;

/// The host's addresses and ports, by the container's port and its protocol.
pub(super) type Ports = BTreeMap<(u16, String), Vec<(String, u16)>>;

/// Collects a task's published ports, and the unpublished ones from `exposed`, its container's `ExposedPorts`.
pub(super) fn of_task(cluster: &Cluster, task: &str, exposed: &Value) -> Ports {
    let mut ports = Ports::new();
    for (key, _) in exposed.as_object().into_iter().flatten() {
        let (port, proto) = key.split_once('/').unwrap_or((key, "tcp"));
        if let Ok(port) = port.parse() {
            ports.insert((port, proto.to_owned()), Vec::new());
        }
    }

    let Some((name, slot)) = task.parse::<EndpointId>().ok().and_then(|id| id.slot()) else {
        return ports;
    };
    let Some(info) = cluster.services.get(name.as_str()) else {
        return ports;
    };
    for port in info.service.host_ports(slot) {
        let addresses = match port.on {
            PublishAddress::All => vec!["0.0.0.0".to_owned(), "::".to_owned()],
            PublishAddress::Address(address) => vec![address.to_string()],
            // Docker cannot express a port that is bound to a device.
            PublishAddress::Device(_) => Vec::new(),
        };

        let bindings = ports.entry((port.target, port.proto.to_string())).or_default();
        bindings.extend(addresses.into_iter().map(|address| (address, port.published)));
    }
    ports
}

/// Adds the ports to the response of `GET /containers/ID/json`.
pub(super) fn add_to_inspection(container: &mut Value, ports: &Ports) {
    for ((target, proto), bindings) in ports {
        let key = format!("{target}/{proto}");
        container["Config"]["ExposedPorts"][&key] = json!({});
        if bindings.is_empty() {
            container["NetworkSettings"]["Ports"][&key] = Value::Null;
            continue;
        }

        let actual = bindings.iter().map(|(address, port)| render_binding(address, *port));
        container["NetworkSettings"]["Ports"][&key] = actual.collect();

        // `PortBindings` shows the request, in which one empty address stands for all of both families.
        let requested = bindings.iter().filter_map(|(address, port)| match address.as_str() {
            "::" => None,
            "0.0.0.0" => Some(render_binding("", *port)),
            address => Some(render_binding(address, *port)),
        });
        container["HostConfig"]["PortBindings"][&key] = requested.collect();
    }
}

fn render_binding(address: &str, port: u16) -> Value {
    json!({"HostIp": address, "HostPort": port.to_string()})
}

/// Renders `Ports` for an item of `GET /containers/json`.
pub(super) fn render_for_list(ports: &Ports) -> Value {
    let mut items = Vec::new();
    for ((target, proto), bindings) in ports {
        if bindings.is_empty() {
            items.push(json!({"PrivatePort": target, "Type": proto}));
        }
        for (ip, port) in bindings {
            items.push(json!({"IP": ip, "PrivatePort": target, "PublicPort": port, "Type": proto}));
        }
    }
    items.into()
}

/// Whether a list's item passes the filter `publish` or `expose`. `wanted` is `PORT[-PORT][/PROTOCOL]`.
pub(super) fn matches_filter(container: &Value, filter: &str, wanted: &str) -> bool {
    let (range, proto) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (Ok(first), Ok(last)) = (first.parse::<u64>(), last.parse::<u64>()) else {
        return false;
    };

    let key = if filter == "publish" {
        "PublicPort"
    } else {
        "PrivatePort"
    };
    let mut ports = container["Ports"].as_array().into_iter().flatten();
    ports.any(|port| {
        port["Type"] == proto
            && port[key]
                .as_u64()
                .is_some_and(|number| (first..=last).contains(&number))
    })
}

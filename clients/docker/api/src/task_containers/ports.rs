//! The ports of a task's container. As in Swarm, only those in host mode count as published.

use std::collections::BTreeMap;

use model::{EndpointId, spec::PublishAddress};
use serde_json::{Value, json};

use crate::mirror::Cluster;

/// The host's addresses and ports, by the container's port and its protocol.
pub(super) type Ports = BTreeMap<(u16, String), Vec<(String, u16)>>;

/// `exposed` is the container's `ExposedPorts`.
pub(super) fn of_task(cluster: &Cluster, task: &str, exposed: &Value) -> Ports {
    let exposed = exposed.as_object().into_iter().flatten().filter_map(|(key, _)| {
        let (port, proto) = key.split_once('/').unwrap_or((key, "tcp"));
        Some(((port.parse().ok()?, proto.to_owned()), Vec::new()))
    });
    let mut ports: Ports = exposed.collect();
    let slot = task.parse::<EndpointId>().ok().and_then(|id| id.slot());
    let found = slot.and_then(|(name, slot)| Some((&cluster.services.get(name.as_str())?.service, slot)));
    let Some((service, slot)) = found else {
        return ports;
    };
    for port in service.host_ports(slot) {
        let addresses = match port.on {
            PublishAddress::All => vec!["0.0.0.0".to_owned(), "::".to_owned()],
            PublishAddress::Address(address) => vec![address.to_string()],
            // Docker has no form for it.
            PublishAddress::Device(_) => Vec::new(),
        };

        let bindings = ports.entry((port.target, port.proto.to_string())).or_default();
        bindings.extend(addresses.into_iter().map(|address| (address, port.published)));
    }
    ports
}

pub(super) fn show_inspected(container: &mut Value, ports: &Ports) {
    for ((target, proto), bindings) in ports {
        let key = format!("{target}/{proto}");
        let binding = |address: &str, port: &u16| json!({"HostIp": address, "HostPort": port.to_string()});
        container["Config"]["ExposedPorts"][&key] = json!({});
        container["NetworkSettings"]["Ports"][&key] = Value::Null;
        if !bindings.is_empty() {
            container["NetworkSettings"]["Ports"][&key] = bindings.iter().map(|(a, p)| binding(a, p)).collect();
            let asked = bindings.iter().filter(|(address, _)| address != "::");
            let asked = asked.map(|(address, port)| binding(if address == "0.0.0.0" { "" } else { address }, port));
            container["HostConfig"]["PortBindings"][&key] = asked.collect();
        }
    }
}

pub(super) fn listed(ports: &Ports) -> Value {
    let mut all = Vec::new();
    for ((target, proto), bindings) in ports {
        all.extend(
            bindings
                .is_empty()
                .then(|| json!({"PrivatePort": target, "Type": proto})),
        );
        let bound = bindings.iter();
        all.extend(bound.map(|(ip, port)| json!({"IP": ip, "PrivatePort": target, "PublicPort": port, "Type": proto})));
    }
    all.into()
}

/// Whether a list's item passes the filter `publish` or `expose`. `wanted` is `PORT[-PORT][/PROTOCOL]`.
pub(super) fn has(container: &Value, filter: &str, wanted: &str) -> bool {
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
    ports.any(|port| port["Type"] == proto && port[key].as_u64().is_some_and(|n| (first..=last).contains(&n)))
}

//! Converts `network_mode`, `pid` and `ipc` with the value `service:KEY`, by which a Compose service shares a
//! Linux namespace of another service.
//!
//! Swarm's API cannot express that, so each becomes a `netd.*` label and a dependency on the other service.

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::tree::{entries_mut, is_empty, text};

/// The Compose key of each kind of namespace, and the label that replaces it.
const NAMESPACE_KINDS: [(&str, &str); 3] = [
    ("network_mode", "netd.network"),
    ("pid", "netd.pid"),
    ("ipc", "netd.ipc"),
];

fn joined_service(mode: &Value) -> Option<&str> {
    text(mode).strip_prefix("service:")
}

pub(super) fn rewrite(document: &mut Value) -> Result<()> {
    let services = document["services"].clone();
    for (key, service) in entries_mut(document, "services") {
        for (kind, label) in NAMESPACE_KINDS {
            join_namespace(&services, service, kind, label).map_err(|e| e.context(format!("service {key}")))?;
        }
    }
    Ok(())
}

/// Rewrites the key `kind` of one service, if it names another service.
fn join_namespace(services: &Value, service: &mut Value, kind: &str, label: &str) -> Result<()> {
    let mode = service[kind].clone();
    let Some(other) = joined_service(&mode) else {
        if text(&mode).starts_with("container:") {
            refuse!("{kind}: {mode} names a container, but a task can join only a service; write service:KEY");
        }
        return Ok(());
    };
    if services[other].is_null() {
        refuse!("{kind} names the service {other}, which is undefined or in another profile");
    }

    service["depends_on"][other]["required"] = true.into();
    // Joining a service that uses the host's namespace is the same as using the host's.
    if services[other][kind] == "host" {
        service[kind] = "host".into();
        return Ok(());
    }

    let is_network = kind == "network_mode";
    if is_network && !is_empty(&service["ports"]) {
        refuse!("it has the network of {other}, so it cannot publish ports; list them under {other}");
    }
    // The container's own network stays unused. "none" ensures that no DNS name leads there.
    service[kind] = if is_network { "none".into() } else { Value::Null };
    service["deploy"]["labels"][label] = format!("service:{}", text(&services[other]["name"])).into();
    Ok(())
}

//! `network_mode`, `pid` and `ipc` with `service:KEY`.

use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::tree::{entries_mut, is_empty, text};

/// Each key with its label.
const KINDS: [(&str, &str); 3] = [
    ("network_mode", "netd.network"),
    ("pid", "netd.pid"),
    ("ipc", "netd.ipc"),
];

/// The names of the services whose namespaces the service with this body joins.
pub fn joined_services(body: &Value) -> impl Iterator<Item = &str> {
    KINDS.iter().filter_map(|(_, label)| partner(&body["Labels"][label]))
}

fn partner(mode: &Value) -> Option<&str> {
    text(mode).strip_prefix("service:")
}

pub(super) fn rewrite(document: &mut Value) -> Result<()> {
    let all = document["services"].clone();
    for (key, service) in entries_mut(document, "services") {
        for (kind, label) in KINDS {
            join(&all, service, kind, label).map_err(|e| e.within(format!("service {key}")))?;
        }
    }
    Ok(())
}

fn join(all: &Value, service: &mut Value, kind: &str, label: &str) -> Result<()> {
    let mode = service[kind].clone();
    let Some(other) = partner(&mode) else {
        if text(&mode).starts_with("container:") {
            refuse!("{kind}: {mode} names a container, but a task can join only a service; write service:KEY");
        }
        return Ok(());
    };
    if all[other].is_null() {
        refuse!("{kind} names the service {other}, which is undefined or in another profile");
    }
    service["depends_on"][other]["required"] = true.into();
    if all[other][kind] == "host" {
        service[kind] = "host".into();
        return Ok(());
    }
    let is_network = kind == "network_mode";
    if is_network && !is_empty(&service["ports"]) {
        refuse!("it has the network of {other}, so it cannot publish ports; list them under {other}");
    }
    // The task's own network stays unused, so no name must lead there.
    service[kind] = json!(is_network.then_some("none"));
    service["deploy"]["labels"][label] = format!("service:{}", text(&all[other]["name"])).into();
    Ok(())
}

//! Gathers a Compose service's `volumes`, `tmpfs`, `volumes_from` and `use_api_socket` into one list of
//! mounts.
//!
//! [`rewrite`] runs before the service is converted like one of a stack file. [`complete`] and
//! [`complete_labels`] then add the options that stack files cannot express.

use serde_json::{Value, json};

use super::dialect::Dialect;
use crate::error::{Result, refuse};
use crate::namespace::TMPFS_OWNER_LABEL;
use crate::tree::{is_empty, items, items_mut, push, text, text_or};
use crate::units;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Rewrites each service's `volumes`. In `order`, a service must come after those whose volumes it takes.
pub(super) fn rewrite(document: &mut Value, order: &[String], dialect: Dialect, notes: &mut Vec<String>) -> Result<()> {
    for key in order {
        let mounts =
            collect_mounts(&document["services"], key, notes).map_err(|e| e.context(format!("service {key}")))?;
        let service = &mut document["services"][key];
        service["volumes"] = mounts.into();
        for bind in items_mut(service, "volumes").filter_map(|mount| mount.get_mut("bind")) {
            bind["create_host_path"] = bind["create_host_path"]
                .as_bool()
                .unwrap_or(dialect.creates_host_path)
                .into();
        }
    }
    Ok(())
}

fn collect_mounts(services: &Value, key: &str, notes: &mut Vec<String>) -> Result<Vec<Value>> {
    let service = &services[key];
    let mut mounts = items(&service["volumes"]).to_vec();
    for mount in &mut mounts {
        // `data:/data:z` gives a volume the options of a bind.
        if mount["type"] != "bind"
            && let Some(bind) = mount.as_object_mut().and_then(|mount| mount.remove("bind"))
            && !is_empty(&bind["propagation"])
        {
            notes.push(format!(
                "services.{key}.volumes.bind.propagation has no effect on a volume"
            ));
        }
    }

    for line in items(&service["tmpfs"]) {
        let (mount, dropped) = parse_tmpfs(text(line));
        notes.extend(
            dropped
                .iter()
                .map(|option| format!("services.{key}.tmpfs: {option} has no effect")),
        );
        mounts.push(mount);
    }

    for options in mounts.iter_mut().filter_map(|mount| mount.get_mut("tmpfs")) {
        if let Some(size) = options["size"].as_str() {
            options["size"] = units::parse_size(size).map_err(|e| e.context("tmpfs"))?.into();
        }
        if let Some(mode) = options["mode"].as_str() {
            options["mode"] = units::parse_file_mode(mode).map_err(|e| e.context("tmpfs"))?.into();
        }
    }

    for mount in implied_mounts(services, key, notes)? {
        if mounts.iter().all(|existing| existing["target"] != mount["target"]) {
            mounts.push(mount);
        }
    }
    Ok(mounts)
}

/// Returns the mounts of `volumes_from` and `use_api_socket`. They yield to an explicit mount with the same target.
fn implied_mounts(services: &Value, key: &str, notes: &mut Vec<String>) -> Result<Vec<Value>> {
    let service = &services[key];
    let mut implied = Vec::new();
    for source in items(&service["volumes_from"]) {
        implied.extend(inherited_mounts(services, text(source))?);
        notes.push(format!(
            "services.{key}.volumes_from shares only named volumes and binds"
        ));
    }
    if service["use_api_socket"] == true {
        implied.push(json!({"type": "bind", "source": DOCKER_SOCKET, "target": DOCKER_SOCKET}));
        notes.push(format!(
            "services.{key}.use_api_socket mounts Docker's socket, but no credentials"
        ));
    }
    Ok(implied)
}

/// Expands `TARGET[:OPTIONS]`. Also returns the options that a task's mount cannot have.
fn parse_tmpfs(line: &str) -> (Value, Vec<&str>) {
    let (target, options) = line.split_once(':').unwrap_or((line, ""));
    let mut mount = json!({"type": "tmpfs", "target": target});
    let mut dropped = Vec::new();
    for option in options.split(',').map(str::trim) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("" | "nosuid" | "nodev", _) => {}
            ("ro" | "rw", _) => mount["read_only"] = (option == "ro").into(),
            ("exec" | "noexec", _) => mount["tmpfs"]["exec"] = (option == "exec").into(),
            ("size", size) if !size.ends_with('%') => mount["tmpfs"]["size"] = size.into(),
            (name @ ("mode" | "uid" | "gid"), value) => mount["tmpfs"][name] = value.into(),
            _ => dropped.push(option),
        }
    }
    (mount, dropped)
}

/// Returns the named volumes and binds that `source`, written `SERVICE[:ro]`, shares.
fn inherited_mounts(services: &Value, source: &str) -> Result<Vec<Value>> {
    let (other, access) = source.split_once(':').unwrap_or((source, ""));
    let mut mounts = items(&services[other]["volumes"]).to_vec();
    mounts.retain(|mount| !is_empty(&mount["source"]));
    if mounts.is_empty() {
        refuse!("volumes_from: {source} is no service with named volumes or binds; mount a named volume in both");
    }
    if access == "ro" {
        mounts.iter_mut().for_each(|mount| mount["read_only"] = true.into());
    }
    Ok(mounts)
}

/// Records the owner of each tmpfs in a label, since Swarm's API has no field for it.
pub(super) fn complete_labels(service: &Value, labels: &mut Value) {
    for mount in items(&service["volumes"]) {
        let ids = ["uid", "gid"].map(|id| &mount["tmpfs"][id]);
        if ids.iter().any(|id| id.is_string()) {
            let label = format!("{TMPFS_OWNER_LABEL}{}", text(&mount["target"]));
            labels[label] = ids.map(|id| text_or(id, "0")).join(":").into();
        }
    }
}

/// Adds the options of binds and tmpfs to the mounts of the `ContainerSpec`, which are in the order of
/// `volumes`.
pub(super) fn complete(service: &Value, spec: &mut Value) {
    for (mount, body) in items(&service["volumes"]).iter().zip(items_mut(spec, "Mounts")) {
        let bind = &mount["bind"];
        for (field, is_set) in [
            ("CreateMountpoint", bind["create_host_path"] == true),
            ("NonRecursive", bind["recursive"] == "disabled"),
            ("ReadOnlyNonRecursive", bind["recursive"] == "writable"),
            ("ReadOnlyForceRecursive", bind["recursive"] == "readonly"),
        ] {
            if is_set {
                body["BindOptions"][field] = true.into();
            }
        }

        if let Some(mode) = mount["tmpfs"].get("mode") {
            body["TmpfsOptions"]["Mode"] = mode.clone();
        }
        if mount["tmpfs"]["exec"] == true {
            push(&mut body["TmpfsOptions"]["Options"], json!(["exec"]));
        }
    }
}

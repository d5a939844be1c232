//! Spares the tasks of a Compose service that was stored with the *former conversion*, which reads three keys differently.
//!
//! Such a service must not restart only because netctl now converts its unchanged file in another way. This module edits
//! *bodies*, the services' specs in Swarm's JSON.

use model::ApiError;
use netd_client::Client;
use netd_compose::{Conversion, SLOW_START_LABEL, TMPFS_OWNER_LABEL};
use netd_swarm::service;
use serde_json::Value;

use super::{
    inventory::Inventory,
    plan::{Digest, name_of, next_body},
    report::with_object_name,
};

const MOUNTS: &str = "/TaskTemplate/ContainerSpec/Mounts";
const GPUS_LABEL: &str = "netd.gpus";

/// Keeps the former conversion for the services that have it, until the file replaces their tasks anyway. Returns notes.
///
/// Such a service is recognised by the lack of [`SLOW_START_LABEL`].
pub(super) async fn keep_tasks(
    netd: &Client,
    cluster: &Inventory,
    wanted: &mut Conversion,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for body in &mut wanted.requests.services {
        let deployed = cluster.deployed(body);
        let Some(info) = deployed.filter(|info| !info.service.spec.labels.contains_key(SLOW_START_LABEL)) else {
            continue;
        };

        let name = &info.name;
        let deployed_spec = &info.service.spec;
        let mut former_body = body.clone();
        let keys = convert_as_formerly(
            &mut former_body,
            &service::spec(name, deployed_spec, &()),
            wanted.zero_gpus.contains(name_of(body)),
        );
        if keys.is_empty() {
            continue;
        }

        let (_, spec) = service::dry_run(netd, &next_body(&former_body, info, Digest::Keep))
            .await
            .map_err(with_object_name("service", name))?;
        if !deployed_spec.replaces(&spec) {
            notes.push(format!(
                "{name} keeps its tasks; it gets {} when a change of the file replaces them",
                keys.join(" and ")
            ));
            *body = former_body;
        }
    }
    Ok(notes)
}

/// Reverts the three keys that the former conversion reads differently. Returns those that thereby lose their effect.
///
/// It ignores the owner of a tmpfs, gives GPUs to a service despite `count: 0`, and creates the source of
/// a bind despite `create_host_path: false`.
fn convert_as_formerly(body: &mut Value, deployed: &Value, has_zero_gpus: bool) -> Vec<&'static str> {
    remove_label(body, SLOW_START_LABEL);
    let mut keys = Vec::new();
    if drop_tmpfs_owners(body) {
        keys.push("the owner of its tmpfs");
    }

    let gpus = &deployed["Labels"][GPUS_LABEL];
    if has_zero_gpus && gpus.is_string() && body["Labels"][GPUS_LABEL] != *gpus {
        body["Labels"][GPUS_LABEL] = gpus.clone();
        keys.push("count: 0");
    }

    let creates = |mount: &Value| mount["BindOptions"]["CreateMountpoint"] == true;
    for mount in mounts_mut(body).filter(|mount| mount["BindOptions"].is_object() && !creates(mount)) {
        let mut deployed_mounts = deployed.pointer(MOUNTS).and_then(Value::as_array).into_iter().flatten();
        if deployed_mounts.any(|old| old["Target"] == mount["Target"] && creates(old)) {
            mount["BindOptions"]["CreateMountpoint"] = true.into();
            keys.push("create_host_path: false");
        }
    }
    keys.dedup();
    keys
}

/// Leaves each tmpfs to root, with a mode that lets its intended owner in. Returns whether one had an owner.
fn drop_tmpfs_owners(body: &mut Value) -> bool {
    let mut labels = body["Labels"].take();
    let mut had_owner = false;
    for mount in mounts_mut(body) {
        let label = format!("{TMPFS_OWNER_LABEL}{}", mount["Target"].as_str().unwrap_or_default());
        if labels.as_object_mut().and_then(|all| all.remove(&label)).is_some() {
            mount["TmpfsOptions"]["Mode"] = 0o1777.into();
            had_owner = true;
        }
    }
    body["Labels"] = labels;
    had_owner
}

fn mounts_mut(body: &mut Value) -> impl Iterator<Item = &mut Value> {
    body.pointer_mut(MOUNTS)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

fn remove_label(body: &mut Value, label: &str) {
    if let Some(labels) = body["Labels"].as_object_mut() {
        labels.remove(label);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn body(labels: Value, mode: u32, bind: Value) -> Value {
        let mounts = json!([{"Target": "/t", "TmpfsOptions": {"Mode": mode}}, {"Target": "/b", "BindOptions": bind}]);
        json!({"Name": "app", "Labels": labels, "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}})
    }

    fn of_today() -> Value {
        body(
            json!({"netd.slow-start": "true", "netd.tmpfs-owner./t": "1:0"}),
            0o700,
            json!({}),
        )
    }

    #[test]
    fn the_former_reading_keeps_no_gpu_that_the_file_has_dropped() {
        let deployed = body(
            json!({"netd.gpus": "count=all"}),
            0o1777,
            json!({"CreateMountpoint": true}),
        );
        for has_zero_gpus in [true, false] {
            let mut former_body = of_today();
            convert_as_formerly(&mut former_body, &deployed, has_zero_gpus);
            assert_eq!(former_body == deployed, has_zero_gpus);
        }
    }
}

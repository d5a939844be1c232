//! Fits a Compose project to a cluster in the format 0.3, and to the services that netctl 0.3 has deployed.

use model::{ApiError, Release};
use netd_client::Client;
use netd_compose::{Conversion, SLOW_START_LABEL, TMPFS_OWNER_LABEL, joined_services};
use netd_swarm::service;
use serde_json::Value;

use super::{
    inventory::Inventory,
    plan::{name_in, next_body},
    report::about,
};

const MOUNTS: &str = "/TaskTemplate/ContainerSpec/Mounts";
const GPUS_LABEL: &str = "netd.gpus";

/// Removes the labels that the format 0.3 cannot store. Returns notes.
pub(super) fn fit_format(bodies: &mut [Value]) -> Result<Vec<String>, ApiError> {
    let until = "until the cluster's upgrade to 0.4 is finished";
    let mut notes = vec![format!(
        "{until}, a task that fails its health check is replaced even during its first start"
    )];
    for body in bodies {
        if let Some(other) = joined_services(body).next() {
            let what = format!("a namespace that {} shares with {other}", name_in(body));
            return Err(model::format::unfinished(&what, Release(0, 4), Release(0, 3)));
        }
        remove_label(body, SLOW_START_LABEL);
        if open_tmpfs(body) {
            notes.push(format!(
                "{until}, a tmpfs of {} has no uid or gid, and is open to all users",
                name_in(body)
            ));
        }
    }
    Ok(notes)
}

/// Release 0.3 read three keys differently. Its reading stays until the file replaces the tasks anyway. Such a service
/// is known by the lack of [`SLOW_START_LABEL`]. Returns notes.
pub(super) async fn spare_tasks(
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
        let (name, had) = (&info.name, &info.service.spec);
        let mut former = body.clone();
        let keys = read_as_before(
            &mut former,
            &service::spec(name, had, &()),
            wanted.zero_gpus.contains(name_in(body)),
        );
        if keys.is_empty() {
            continue;
        }
        let (_, spec) = service::dry_run(netd, &next_body(&former, info, true))
            .await
            .map_err(about("service", name))?;
        if !had.replaces(&spec) {
            notes.push(format!(
                "{name} keeps its tasks; it gets {} when a change of the file replaces them",
                keys.join(" and ")
            ));
            *body = former;
        }
    }
    Ok(notes)
}

/// Returns the keys that have lost their effect.
fn read_as_before(body: &mut Value, deployed: &Value, has_zero_gpus: bool) -> Vec<&'static str> {
    remove_label(body, SLOW_START_LABEL);
    let mut keys = Vec::from_iter(open_tmpfs(body).then_some("the owner of its tmpfs"));
    let gpus = &deployed["Labels"][GPUS_LABEL];
    if has_zero_gpus && gpus.is_string() && body["Labels"][GPUS_LABEL] != *gpus {
        body["Labels"][GPUS_LABEL] = gpus.clone();
        keys.push("count: 0");
    }
    let creates = |mount: &Value| mount["BindOptions"]["CreateMountpoint"] == true;
    for mount in mounts_mut(body).filter(|mount| mount["BindOptions"].is_object() && !creates(mount)) {
        let mut had = deployed.pointer(MOUNTS).and_then(Value::as_array).into_iter().flatten();
        if had.any(|had| had["Target"] == mount["Target"] && creates(had)) {
            mount["BindOptions"]["CreateMountpoint"] = true.into();
            keys.push("create_host_path: false");
        }
    }
    keys.dedup();
    keys
}

/// Leaves each tmpfs to root, with a mode that lets its intended owner in. Returns whether one had an owner.
fn open_tmpfs(body: &mut Value) -> bool {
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
    fn the_format_0_3_gets_no_newer_label() {
        let mut bodies = [of_today()];
        assert_eq!(fit_format(&mut bodies).unwrap().len(), 2);
        assert_eq!(bodies, [body(json!({}), 0o1777, json!({}))]);
        bodies[0]["Labels"]["netd.pid"] = "service:db".into();
        assert!(
            fit_format(&mut bodies)
                .unwrap_err()
                .message
                .contains("app shares with db")
        );
    }

    #[test]
    fn the_former_reading_keeps_no_gpu_that_the_file_has_dropped() {
        let deployed = body(
            json!({"netd.gpus": "count=all"}),
            0o1777,
            json!({"CreateMountpoint": true}),
        );
        for has_zero_gpus in [true, false] {
            let mut former = of_today();
            read_as_before(&mut former, &deployed, has_zero_gpus);
            assert_eq!(former == deployed, has_zero_gpus);
        }
    }
}

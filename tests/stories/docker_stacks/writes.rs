//! Counts the entries that `docker stack deploy` adds to the cluster's log, for a stack of equal services.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::{Map, Value, json};
use tests::docker_api::{Tool, form_cluster, get};
use tests::managers::fresh;

/// A changed service is stored, and recorded for a rollback.
const WRITES_PER_SERVICE: u64 = 2;
/// For the stack's network, and for what the nodes report meanwhile.
const OTHER_WRITES: u64 = 8;
const SOON: Duration = Duration::from_secs(60);

pub(super) fn story(lab: &Lab) -> Result<()> {
    form_cluster(lab)?;
    let n1 = lab.host("n1")?;

    for count in [40, 60] {
        let stack = format!("equal{count}");
        for (step, release, changed) in [("first", 1, count), ("changed", 2, count), ("unchanged", 2, 0)] {
            let before = revision(n1)?;
            Tool::Docker
                .deploy(n1, &stack, &equal_services(count, release), "")?
                .ok()?;
            let writes = revision(n1)? - before;
            println!("{stack}, {step}: {writes} writes");
            ensure!(
                writes <= changed * WRITES_PER_SERVICE + OTHER_WRITES,
                "{stack}, {step}: {writes} writes"
            );
        }
    }
    only_settled_services_are_left_alone(n1)
}

fn revision(manager: &Host) -> Result<u64> {
    let cluster: Value = serde_json::from_str(&fresh(manager, "/v1/cluster")?)?;
    cluster["revision"].as_u64().context("the cluster has no revision")
}

fn equal_services(count: u64, release: u32) -> Value {
    let service = json!({"image": "lab:1", "environment": [format!("RELEASE={release}")], "deploy": {"replicas": 0}});
    let services = Map::from_iter((0..count).map(|number| (format!("s{number}"), service.clone())));
    json!({"version": "3.8", "services": services})
}

fn only_settled_services_are_left_alone(manager: &Host) -> Result<()> {
    let deploy = |command: &str| {
        let update = json!({"monitor": "3s", "failure_action": "rollback"});
        let file = json!({"version": "3.8", "services": {
            "web": {"image": "lab:1", "init": true, "command": command, "deploy": {"update_config": update}},
            "job": {"image": "lab:1", "command": "true", "deploy": {"mode": "replicated-job"}},
        }});
        Tool::Docker.deploy(manager, "shop", &file, "")?.ok()
    };
    let inspect = |name: &str| get(manager, &format!("/services/shop_{name}"));
    let wait_for = |state: Value| {
        eventually(&format!("a running task and the state {state}"), SOON, || {
            let listed = get(manager, r#"/services?status=true&filters={"name":["shop_web"]}"#)?;
            Ok(listed[0]["ServiceStatus"]["RunningTasks"] == 1 && listed[0]["UpdateStatus"]["State"] == state)
        })
    };

    deploy("sleep 600")?;
    wait_for(Value::Null)?;
    deploy("sleep 700")?;
    wait_for("completed".into())?;

    let (web, job) = (inspect("web")?, inspect("job")?);
    deploy("sleep 700")?;
    ensure!(inspect("web")?["Version"] == web["Version"], "web was stored again");
    ensure!(inspect("job")?["JobStatus"]["JobIteration"] != job["JobStatus"]["JobIteration"]);

    // A client that waits would take the old status for the failure of its own deployment.
    deploy("false")?;
    wait_for("rollback_completed".into())?;
    deploy("sleep 700")?;
    ensure!(inspect("web")?["UpdateStatus"].is_null());
    Ok(())
}

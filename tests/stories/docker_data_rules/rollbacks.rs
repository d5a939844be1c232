//! Rollbacks and updates that give a database both another volume and another port.

use anyhow::{Result, ensure};
use lab::{Output, eventually};
use model::api::ServiceView;
use serde_json::json;
use tests::containers::crash;

use super::cluster::{LIMIT, RELEASE};
use super::stack::{HOME, NEW_PORT, Stack, store_with};

fn roll_back(stack: &Stack<'_>, flags: &str) -> Result<Output> {
    let line = format!("stack rollback {} --no-pull {flags}", stack.name);
    stack.cluster.manager.netctl(&line)
}

/// The old server is an exact twin of the one that the rollback restores.
pub(super) fn major_upgrade(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({})))?;

    let services = json!({
        "STORE": store_with(json!({"volumes": ["STORE-next:/data"], "ports": []})),
        "old-STORE": store_with(json!({"ports": [NEW_PORT]})),
    });
    stack.deploy(&services, "")?;
    stack.wait_until_updated("old-STORE")?;
    stack.wait_until_updated("STORE")?;
    stack.expect_empty_starts(1)?;
    stack.check_rows()?;

    roll_back(stack, "--detach")?.ok()?;
    stack.wait_until_updated("STORE")?;
    stack.check_rows()
}

/// The clients of the new port would write to the volume that the service gives up.
pub(super) fn swap_with_new_port(stack: &mut Stack<'_>) -> Result<()> {
    const REMEDY: &str = "change the mounts first";

    stack.begin(&store_with(json!({})))?;
    stack.cluster.netctl("node pause n1 n3")?;

    let spare = store_with(json!({"volumes": ["STORE-spare:/data"], "ports": []}));
    stack.deploy(&json!({"STORE": store_with(json!({})), "z-STORE": spare}), "")?;
    stack.wait_until_updated("z-STORE")?;
    stack.expect_empty_starts(1)?;

    let with_port = json!({"STORE": spare, "z-STORE": store_with(json!({"ports": [NEW_PORT]}))});
    stack.expect_refusal(&with_port, REMEDY)?;

    // A route needs these settings. It is refused, so nothing calls that address.
    stack
        .cluster
        .netctl("cluster update acme-email=admin@shop.test acme-directory=https://127.0.0.1:14000/dir")?;
    let routed = store_with(json!({"ports": [], "deploy": {"labels": {"netd.https": "STORE.test=PORT"}}}));
    stack.expect_refusal(&json!({"STORE": spare, "z-STORE": routed}), "get the route")?;

    // Without its runner, the node keeps the old tasks although the log has the new mounts.
    let home = stack.cluster.lab.host(HOME)?;
    home.kill_runner()?;
    let without_port = json!({"STORE": spare, "z-STORE": store_with(json!({"ports": []}))});
    stack.deploy(&without_port, "")?;
    stack.expect_refusal(&with_port, REMEDY)?;
    for name in stack.names("z-STORE") {
        let output = stack
            .cluster
            .manager
            .netctl(&format!("service publish {name} 8080:80"))?;
        ensure!(output.stderr.contains(REMEDY), "{output:?}");
    }

    home.start_runner()?;
    stack.wait_until_updated("STORE")?;
    stack.wait_until_updated("z-STORE")?;

    stack.deploy(&with_port, "")?;
    stack.check_rows()
}

/// The first service gets its files only once the step of the second one is stored.
pub(super) fn swap_of_volumes(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({})))?;
    stack.cluster.netctl("node pause n1 n3")?;

    let spare = store_with(json!({"volumes": ["STORE-spare:/data"], "ports": []}));
    stack.deploy(&json!({"STORE": store_with(json!({})), "z-STORE": spare}), "")?;
    stack.wait_until_updated("z-STORE")?;
    stack.expect_empty_starts(1)?;

    let swapped = json!({"STORE": spare, "z-STORE": store_with(json!({"ports": []}))});
    stack.deploy(&swapped, "")?;
    stack.wait_until_updated("STORE")?;
    stack.wait_until_updated("z-STORE")?;

    roll_back(stack, "")?.ok()?;
    stack.check_rows()?;

    // A deployment between two rollbacks must not make the first stage the state to return to.
    stack.deploy(&swapped, "")?;
    stack.wait_until_updated("STORE")?;
    stack.wait_until_updated("z-STORE")?;
    // The servers take three seconds to stop, so this rollback ends between its stages.
    expect_closed_ports(stack, &roll_back(stack, "--timeout 1s")?)?;
    stack.deploy(&swapped, "")?;
    let status = stack.cluster.status()?;
    ensure!(!status.contains("its rollback ends"), "{status}");

    roll_back(stack, "")?.ok()?;
    stack.check_rows()
}

/// The node cannot replace the tasks, first for want of its runner, and then because it is dead.
pub(super) fn repeated_with_absent_node(stack: &mut Stack<'_>) -> Result<()> {
    let home = stack.cluster.lab.host(HOME)?;
    stack.begin(&store_with(json!({})))?;
    stack.cluster.netctl("node pause n1 n3")?;

    let next = store_with(json!({"volumes": ["STORE-next:/data"], "ports": []}));
    stack.deploy(&json!({"STORE": next}), "")?;
    let messages = stack.expect_wait("STORE", RELEASE)?;
    stack.follow_hints(&messages, RELEASE)?;
    stack.wait_until_updated("STORE")?;
    stack.expect_empty_starts(1)?;

    home.kill_runner()?;
    for _ in 0..2 {
        expect_closed_ports(stack, &roll_back(stack, "--timeout 3s")?)?;
    }

    stack.cluster.wait_for_status("closed until its rollback ends")?;

    crash(home)?;
    eventually("the rollback to name the dead node", LIMIT, || {
        let output = roll_back(stack, "--timeout 3s")?;
        expect_closed_ports(stack, &output)?;
        Ok(output.stderr.contains(&format!("bring {HOME} back")))
    })?;
    // By now, the rollout has ended without the dead node's tasks.
    expect_closed_ports(stack, &roll_back(stack, "--timeout 3s")?)?;

    // The node may only be cut off, so the former file must not open the port either.
    stack.expect_refusal(&json!({"STORE": store_with(json!({}))}), &format!("bring {HOME} back"))?;

    stack.cluster.boot(home)?;
    roll_back(stack, "")?.ok()?;
    stack.check_rows()
}

fn expect_closed_ports(stack: &Stack<'_>, rollback: &Output) -> Result<()> {
    ensure!(!rollback.success(), "{rollback:?}");
    for name in stack.names("STORE") {
        let view: ServiceView = stack.cluster.get(&format!("/v1/services/{name}"))?;
        ensure!(view.service.ports.is_empty(), "{name} has a port: {rollback:?}");
        ensure!(
            rollback.stderr.contains(&format!("of {name} stay closed")),
            "{rollback:?}"
        );
    }
    Ok(())
}

//! A database gets one server, also on shared storage, while other programs share their files.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::stores::Store;

use super::cluster::{RELEASE, VOLUMES};
use super::stack::{HOME, NEW_PORT, OLD_PORT, Stack, expand, store_with};

/// Declares its port and its directory, as the official images do.
pub(super) const EXPOSED_IMAGE: &str = "STORE-exposed:1";

fn database(volume: &str) -> Value {
    store_with(json!({"image": EXPOSED_IMAGE, "volumes": [format!("{volume}:/data")]}))
}

fn on_home() -> Value {
    json!({"placement": {"constraints": [format!("node.hostname=={HOME}")]}})
}

fn scale(stack: &Stack<'_>, replicas: u32) -> Result<()> {
    for name in stack.names("STORE") {
        let line = format!("service scale --detach {name}={replicas}");
        stack.tool.run(stack.cluster.manager, &line)?.ok()?;
    }
    Ok(())
}

pub(super) fn second_server_on_one_node(stack: &mut Stack<'_>) -> Result<()> {
    let mut service = database("STORE");
    service["deploy"] = on_home();
    stack.begin(&service)?;

    scale(stack, 2)?;
    let messages = stack.expect_wait("STORE", "netctl service scale")?;
    ensure!(
        !stack.cluster.manager.netctl("status")?.success(),
        "the status hides the wait"
    );
    stack.check_rows()?;
    stack.follow_hints(&messages, "netctl service scale")?;

    let mut copy = service.clone();
    copy["environment"] = json!({"STAGE": "test"});
    copy["ports"] = json!([NEW_PORT]);
    stack.deploy_dangerous(&json!({"STORE": service, "copy-STORE": copy}), "")?;
    stack.expect_wait("copy-STORE", "runs the same program")?;
    stack.check_rows()
}

pub(super) fn second_server_on_shared_storage(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&database("STORE-shared"))?;
    stack.cluster.netctl(&format!("node pause {HOME}"))?;
    scale(stack, 2)?;
    stack.expect_wait("STORE", "may run the same database")?;
    stack.check_rows()
}

pub(super) fn writer_is_cut_off(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&store_with(json!({"volumes": ["STORE-shared:/data"]})))?;

    let home = stack.cluster.lab.host(HOME)?;
    home.cut()?;
    let waits = stack.expect_wait("STORE", &format!("netctl node rm {HOME}"));
    home.heal()?;
    waits?;
    stack.check_rows()
}

pub(super) fn drain_with_local_plugin(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&database("STORE-local"))?;
    stack
        .cluster
        .netctl(&format!("node update {HOME} --availability drain --detach"))?;
    stack.expect_wait("STORE", &format!("netctl node activate {HOME}"))?;
    stack.cluster.netctl(&format!("node activate {HOME}"))?;
    stack.check_rows()
}

/// Docker's client sends no subpath from a stack file, so this case updates the services.
pub(super) fn another_subpath(stack: &mut Stack<'_>) -> Result<()> {
    let home = stack.cluster.lab.host(HOME)?;
    let mount = |subpath| {
        format!(
            "type=volume,source={}_STORE,target=/data,volume-subpath={subpath}",
            stack.name
        )
    };
    let [first, second] = [mount(16), mount(17)];
    for volume in stack.names("STORE") {
        let create = "docker volume create $2; cd $1/$2/_data; install -d -m 700 -o 1000 -g 1000 16 17";
        home.script(create, &[VOLUMES, &volume])?;
    }

    let flags = format!("--constraint node.hostname=={HOME} --publish {OLD_PORT} --mount {first}");
    stack.create_by_script("STORE", EXPOSED_IMAGE, &flags)?;
    stack.expect_empty_starts(1)?;
    stack.start_clients(HOME)?;

    for (store, name) in Store::ALL.into_iter().zip(stack.names("STORE")) {
        let line = format!("service update --detach {name} --mount-add {}", expand(&second, store));
        stack.tool.run(stack.cluster.manager, &line)?.ok()?;
    }
    stack.expect_wait("STORE", RELEASE)?;
    stack.check_rows()
}

pub(super) fn same_bind_outside_stacks(stack: &mut Stack<'_>) -> Result<()> {
    let bind = stack.create_bind("")?;
    let mount = format!("--mount type=bind,source={}", bind.replace(':', ",target="));
    stack.create_by_script(
        "STORE",
        "STORE:1",
        &format!("{mount} --constraint node.hostname=={HOME} --publish {OLD_PORT}"),
    )?;
    stack.expect_empty_starts(1)?;
    stack.start_clients(HOME)?;

    stack.create_by_script("test-STORE", "STORE:1", &format!("{mount} --env STAGE=test"))?;
    stack.expect_empty_starts(1)?;
    stack.check_rows()
}

pub(super) fn label_of_a_home_lifts_no_check(stack: &mut Stack<'_>) -> Result<()> {
    let home = stack.cluster.lab.host(HOME)?;
    for volume in stack.names("STORE") {
        home.docker(&format!("run -d --name {volume} -v {volume}:/data lab:1 sleep 600"))?
            .ok()?;
    }

    let service = store_with(json!({"deploy": {"labels": {"netd.stack.home": "any"}}}));
    let refusal = stack.expect_refusal(&json!({"STORE": service}), "which netd does not run");
    home.docker(&format!("rm -f {}", stack.names("STORE").join(" ")))?
        .ok()?;
    refusal
}

pub(super) fn ordinary_sharing(stack: &mut Stack<'_>) -> Result<()> {
    stack.begin(&database("STORE"))?;

    let idle = |image: &str, seconds: u32, volumes: &[&str]| json!({"image": image, "command": ["sleep", seconds.to_string()], "volumes": volumes, "deploy": on_home(), "stop_grace_period": "0s"});
    let mut services = json!({
        "STORE": database("STORE"),
        "backup-STORE": idle(EXPOSED_IMAGE, 600, &["STORE:/data"]),
        "web": idle("lab:1", 600, &["uploads:/uploads"]),
        "worker": idle("lab:1", 600, &["uploads:/uploads"]),
        "nginx": idle("redis:1", 600, &["uploads:/uploads"]),
        "films": idle("lab:1", 900, &["films:/config", "media:/media"]),
        "films4k": idle("lab:1", 900, &["films4k:/config", "media:/media"]),
    });
    services["web"]["deploy"]["replicas"] = 2.into();
    services["worker"]["environment"] = json!({"ROLE": "worker"});
    stack.deploy(&services, "")?;

    for service in ["backup-STORE", "web", "worker", "nginx", "films", "films4k"] {
        stack.wait_until_updated(service)?;
    }
    stack.check_rows()
}

//! A shop in containers goes from the old release's defaults to today's, while its customers use it.

mod stacks;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::{encryption::EncryptionPhase, https::DEFAULT_IMAGE};
use serde_json::json;
use tests::containers::crash;
use tests::docker_api::Tool;
use tests::encryption::{SWITCHED, encryption_of, provide_wireguard};
use tests::https::{import_caddy, self_signed, set_names};
use tests::stores::{Client, Store};
use tests::{in_lab, inspect_service, tasks_of};

use super::{finish, old_programs, start_netd, way_back::install};
use crate::docker_https::under_load::{lost_nothing, start};

const LIMIT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn an_upgrade_makes_a_shop_safe_and_loses_nothing() {
    in_lab("old-shop", 3, |lab| {
        let manager = lab.host("n1")?;
        form_old_cluster(lab)?;
        let writers = deploy_stores(lab, manager)?;
        let check_rows = |after: &str| writers.iter().try_for_each(|writer| writer.check(after));
        let certificate = deploy_site(lab, manager)?;
        check_rows("the deployment")?;

        let containers = list_containers(lab)?;
        let visitors = start(lab, &certificate, "light-load")?;
        let browser = start(lab, &certificate, "keep-alive")?;
        for node in lab.nodes() {
            install(node, None)?;
            // A package replaces netd-runc in place. The lab has it in another directory.
            node.sh("netd-run setup-docker")?.ok()?;
            manager.sees_ready(lab.nodes().len(), LIMIT)?;
            check_rows(&format!("the upgrade of {}", node.name()))?;
        }

        lab.nodes().iter().try_for_each(provide_wireguard)?;
        finish(manager, "")?;
        for node in lab.nodes() {
            eventually(&format!("{} to encrypt", node.name()), SWITCHED, || {
                Ok(encryption_of(node)?.phase == EncryptionPhase::On)
            })?;
        }
        check_rows("the finish")?;
        lost_nothing("new connections through the upgrade", visitors)?;
        lost_nothing("one connection through the upgrade", browser)?;
        let now = list_containers(lab)?;
        ensure!(now == containers, "{now:#?} instead of {containers:#?}");

        for store in Store::ALL {
            reboot_host_of(lab, manager, store).with_context(|| format!("rebooting the host of {}", store.name()))?;
            check_rows(&format!("a reboot of the host of {}", store.name()))?;
        }
        Ok(())
    });
}

/// Forms a cluster of the old release without any flag. n1 is its only manager.
fn form_old_cluster(lab: &Lab) -> Result<()> {
    lab.start_docker()?;
    for node in lab.nodes() {
        node.use_programs(Some(&old_programs()?))?;
        node.sh("netd-run setup-docker")?.ok()?;
        start_netd(node, true)?;
        node.start_runner()?;

        import_caddy(node)?;
        Store::Postgres.import_image(node, "lab:1", "postgres:1", &[])?;
        Store::Redis.import_image(node, "lab:1", "redis:1", &["VOLUME /data"])?;
    }

    let manager = lab.host("n1")?;
    manager.init_cluster_with("")?;
    for worker in &lab.nodes()[1..] {
        worker.join(manager, &manager.join_token()?)?.ok()?;
    }
    manager.sees_ready(lab.nodes().len(), LIMIT).map(drop)
}

/// Starts PostgreSQL on a named volume, Redis on the unnamed volume of its image, and a writer for each.
///
/// Both land on workers, so that the manager can react to the loss of their hosts. No constraint keeps them there.
fn deploy_stores<'a>(lab: &'a Lab, manager: &Host) -> Result<Vec<Client<'a>>> {
    let file = json!({
        "services": {
            "postgres": {"image": "postgres:1", "ports": ["5432:5432"], "volumes": ["data:/data"]},
            "redis": {"image": "redis:1", "ports": ["6379:6379"]},
        },
        "volumes": {"data": {}},
    });
    manager.netctl("node update n1 --availability pause")?.ok()?;
    Tool::Netctl.deploy(manager, "shop", &file, "")?.ok()?;
    manager.netctl("node update n1 --availability active")?.ok()?;

    let start_writer = |store: Store| Client::start(lab.client()?, store, &[manager.at(store.port())]);
    Store::ALL.into_iter().map(start_writer).collect()
}

/// Serves https://shop.test from a container on each node. Returns the file of the site's certificate.
fn deploy_site(lab: &Lab, manager: &Host) -> Result<String> {
    let files = self_signed(manager, "shop", "DNS:shop.test")?;
    manager.script("cat $1.pem $1.key | netctl secret create shop -", &[&files])?;
    set_names(lab.client()?, &format!("{} shop.test", manager.v4()))?;

    let file = json!({"services": {"web": {
        "image": DEFAULT_IMAGE,
        "command": ["caddy", "respond", "--listen", ":80", "order"],
        "deploy": {"replicas": lab.nodes().len()},
    }}});
    Tool::Netctl.deploy(manager, "site", &file, "")?.ok()?;
    eventually("the site's tasks", LIMIT, || {
        Ok(inspect_service(manager, "site_web")?.ready as usize == lab.nodes().len())
    })?;
    manager
        .netctl("service publish site_web https://shop.test=80 --certificate shop")?
        .ok()?;

    let certificate = format!("{files}.pem");
    eventually("the site to answer", LIMIT, || {
        let request = format!("curl -fsS -m 5 --cacert {certificate} https://shop.test");
        Ok(lab.client()?.sh(&request)?.ok()?.stdout == "order")
    })?;
    Ok(certificate)
}

/// Describes each container of the cluster, stopped ones included, by values that a restart would change.
fn list_containers(lab: &Lab) -> Result<BTreeSet<String>> {
    const INSPECT: &str =
        "docker ps -aq | xargs -r docker inspect -f '{{.Name}} {{.Id}} {{.State.Status}} {{.State.StartedAt}}'";
    let mut containers = BTreeSet::new();
    for node in lab.nodes() {
        containers.extend(node.script(INSPECT, &[])?.stdout.lines().map(str::to_owned));
    }
    // The new netd-run adds this one, to keep the old release's volumes from a prune.
    containers.retain(|container| !container.starts_with("/netd-keep-volumes "));
    Ok(containers)
}

/// Keeps the host off until the manager has given it up. The old release would then start the store empty elsewhere.
fn reboot_host_of(lab: &Lab, manager: &Host, store: Store) -> Result<()> {
    let service = format!("shop_{}", store.name());
    let tasks = tasks_of(manager, &service)?;
    let task = tasks.iter().find(|task| task.desired).context("no task")?;
    let host = lab.host(&task.hostname)?;

    crash(host)?;
    eventually("the task to wait for its node", LIMIT, || {
        let problem = inspect_service(manager, &service)?.service.problem;
        Ok(problem.is_some_and(|problem| problem.contains(host.name())))
    })?;
    host.start_docker()?;
    provide_wireguard(host)?;
    host.power_on()?;
    manager.sees_ready(lab.nodes().len(), LIMIT).map(drop)
}

//! A Node.js site with one task and an open WebSocket loses no request in an update, in either order.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Tool, eventually};
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::{Value, json};
use tests::{
    docker_api::docker,
    https::{Pebble, import_caddy, set_names},
};

use super::{QUARTER, SOON, expect_answer, ok, script};

const SERVICE: &str = "shop_web";

/// The output of `visitors.py`.
#[derive(Debug, Deserialize)]
struct Visits {
    /// The number of answers from each version.
    versions: BTreeMap<String, u32>,
    /// The seconds that the slowest answer took.
    slowest: f64,
    failures: BTreeMap<String, u32>,
}

/// Deploys the site as a stack, with this `update_config`.
fn deploy(host: &Host, update_config: Value) -> Result<()> {
    let web = json!({
        "image": "site:1",
        "command": ["node", "-e", include_str!("site.js").replace('$', "$$")],
        "environment": {"VERSION": "1"},
        "deploy": {"labels": {"netd.https": "shop.test=8080"}, "update_config": update_config},
    });
    let file = host.folder().join("shop.yml");
    fs::write(&file, json!({"services": {"web": web}}).to_string())?;
    ok(
        host,
        &format!("stack deploy -c {} --resolve-image never shop", file.display()),
    )
    .map(drop)
}

fn start_site(lab: &Lab) -> Result<Pebble> {
    let n1 = lab.host("n1")?;
    let pebble = Pebble::start(lab, QUARTER)?;
    tests::docker_api::form_cluster(lab)?;
    import_caddy(n1)?;
    for node in lab.nodes() {
        node.import_image("site:1", &[&Tool::Node.find()?], &[])?;
    }
    set_names(lab.client()?, &format!("{} shop.test", n1.v4()))?;
    ok(
        n1,
        &format!("cluster update {} acme-email=me@shop.test", pebble.settings),
    )?;

    deploy(n1, json!({"failure_action": "rollback"}))?;
    eventually("the site", SOON, || {
        expect_answer(lab, &pebble.root, "-w =%{http_code} https://shop.test", "1=200").map(|()| true)
    })?;
    Ok(pebble)
}

/// Runs a command of netctl under the visitors' requests. Fails if one of them fails, or none reaches `version`.
fn change_without_loss(lab: &Lab, pebble: &Pebble, command: &str, version: &str) -> Result<Visits> {
    let mut visitors = lab
        .client()?
        .spawn("visitors", &["python3", &script("visitors"), &pebble.root])?;
    visitors.line("ready", SOON)?;
    ok(lab.host("n1")?, command)?;

    visitors.signal(Signal::SIGTERM)?;
    let output = visitors.wait(SOON)?.ok()?.all();
    let visits: Visits = serde_json::from_str(output.trim().lines().last().context("no report")?)?;
    println!("{command}: {visits:?}");
    ensure!(visits.failures.is_empty(), "{command}: {visits:?}");
    ensure!(visits.versions.contains_key(version), "{command}: {visits:?}");
    Ok(visits)
}

fn expect_order(host: &Host, order: &str, after: &str) -> Result<()> {
    let service: Value = host.netctl(&format!("service inspect {SERVICE}"))?.json()?;
    let policies = &service["policies"];
    ensure!(
        policies["update_order"] == order && policies["rollback_order"] == order,
        "after {after}: {policies}"
    );
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_and_the_real_node_lose_nothing_when_the_only_task_stops_first() {
    tests::in_lab("https-stop", 2, |lab| {
        let pebble = start_site(lab)?;
        let n1 = lab.host("n1")?;
        ok(n1, "cluster update site-update-order=stop-first")?;
        expect_order(n1, "stop-first", "the setting")?;

        // The first version ignores SIGTERM. It serves through its drain, and through half of its grace period.
        let update = format!("service update {SERVICE} --env VERSION=2 --env ON_SIGTERM=close");
        let visits = change_without_loss(lab, &pebble, &update, "2")?;
        ensure!(visits.slowest < 15.0, "{visits:?}");

        // The second one closes its port, and waits for its WebSocket until it is killed.
        let update = format!("service update {SERVICE} --env VERSION=3");
        change_without_loss(lab, &pebble, &update, "3").map(drop)
    });
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_and_the_real_node_keep_nobody_waiting_when_sites_start_first() {
    tests::in_lab("https-start", 2, |lab| {
        let pebble = start_site(lab)?;
        let n1 = lab.host("n1")?;
        expect_order(n1, "start-first", "the deployment")?;

        // Stop-first would hold requests for 5 s and the start of Node.js.
        for (command, version) in [
            (format!("service update {SERVICE} --env VERSION=2"), "2"),
            (format!("service rollback {SERVICE}"), "1"),
        ] {
            let visits = change_without_loss(lab, &pebble, &command, version)?;
            ensure!(visits.slowest < 5.0, "{visits:?}");
        }
        name_orders_in_every_way(n1)
    });
}

/// None of these changes replaces the task.
fn name_orders_in_every_way(n1: &Host) -> Result<()> {
    deploy(n1, json!({"order": "stop-first"}))?;
    expect_order(n1, "stop-first", "a file with an order")?;
    deploy(n1, json!({"parallelism": 2}))?;
    expect_order(n1, "start-first", "a file without one")?;

    for (flags, order) in [
        ("--update-delay 1s", "start-first"),
        ("--update-order stop-first", "stop-first"),
    ] {
        docker(n1, &format!("service update -d --no-resolve-image {flags} {SERVICE}"))?.ok()?;
        expect_order(n1, order, flags)?;
    }

    for (value, order) in [
        ("default", "start-first"),
        ("stop-first", "stop-first"),
        ("default", "start-first"),
    ] {
        ok(n1, &format!("service update {SERVICE} -d --update-order {value}"))?;
        expect_order(n1, order, value)?;
    }

    let patch = json!({"update": {"order": "stop-first"}}).to_string();
    let path = format!("/v1/services/{SERVICE}?resolve_image=false");
    let (status, answer) = tests::managers::http(&n1.socket(), "PATCH", &path, None, &patch)?;
    ensure!(status == 200, "{answer}");
    expect_order(n1, "stop-first", "a patch")
}

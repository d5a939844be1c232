//! HTTPS with the real Caddy and pebble. No test reaches a public CA.

mod bad_input;
mod certificates;
mod front_proxy;
mod guards;
mod guide;
mod many_stacks;
mod one_task;
mod releases;
mod routes;
pub(crate) mod traffic;
pub(crate) mod under_load;
mod wildcard;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab};
use model::api::HttpsView;
use tests::https::{Pebble, import_caddy};

const SOON: Duration = Duration::from_secs(120);
const QUARTER: Duration = Duration::from_secs(90 * 86_400);

fn script(name: &str) -> String {
    format!("{}/stories/docker_https/{name}.py", env!("CARGO_MANIFEST_DIR"))
}

fn ok(host: &Host, line: &str) -> Result<String> {
    Ok(host.netctl(line)?.ok()?.stdout)
}

/// All nodes are managers, and each runs a task of `web`.
fn cluster(lab: &Lab, validity: Duration) -> Result<Pebble> {
    cluster_with(lab, Pebble::start(lab, validity)?)
}

fn cluster_with(lab: &Lab, pebble: Pebble) -> Result<Pebble> {
    let n1 = lab.host("n1")?;
    tests::docker_api::form_cluster(lab)?;
    tests::create_app_network(n1)?;
    for node in lab.nodes() {
        import_caddy(node)?;
        ok(n1, &format!("node promote {}", node.name()))?;
    }
    ok(
        n1,
        &format!("cluster update {} acme-email=me@shop.test", pebble.settings),
    )?;
    ok(
        n1,
        &format!(
            "service create web --network app --replicas {} -- python3 {}",
            lab.nodes().len(),
            script("app")
        ),
    )?;
    Ok(pebble)
}

fn view(host: &Host, name: &str) -> Result<HttpsView> {
    let all: Vec<HttpsView> = host.netctl("https ls -o json")?.json()?;
    all.into_iter().find(|view| view.name == name).context("no such name")
}

fn expect_answer(lab: &Lab, root: &str, words: &str, wanted: &str) -> Result<()> {
    let answer = lab
        .client()?
        .sh(&format!("curl -sS -m 20 --cacert {root} {words}"))?
        .all();
    ensure!(answer.contains(wanted), "curl {words}: {answer}");
    Ok(())
}

//! netd and netd-run of a node are stopped under enforced policy. The node's tasks must keep their traffic.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use lab::Host;
use model::api::ServiceView;
use serde_json::{Value, json};
use tests::all_answered;

use super::calm;
use super::invariants::vips;
use super::processes::running_tasks;
use super::storm::Storm;
use super::truth::put_a_task_on;
use super::workload::{ASKER, Workload};

/// The peers judge a silent node within 10 s, and its tasks would move 2 s later.
const STOPPED_SECONDS: u64 = 20;
/// Until one of the tasks has answered its probe, the peer suspects the node, and prefers other backends.
const SUSPECTED_SECONDS: u64 = 8;
/// A global service that may connect to nothing. A node probes its peers' tasks from its first endpoint on a network,
/// and this name sorts before all others, so the probes start in a task that policy confines.
const CONFINED: &str = "agent";

pub(super) fn check_traffic(storm: &Storm, stopped: &Host, peer: &Host, workload: &mut Workload) -> Result<()> {
    put_a_task_on(storm, workload, stopped)?;
    let services: Vec<ServiceView> = storm.read("/v1/services")?;
    let web = services.iter().find(|service| service.name.as_str() == "web");
    let vip = web.into_iter().flat_map(vips).next().context("web has no VIP")?;
    let servers = web_tasks(stopped);
    start_confined_tasks(storm)?;

    storm.say(&format!("both daemons of {} stop", stopped.name()));
    stopped.stop_runner()?;
    stopped.stop_netd()?;

    let stopped_at = storm.second();
    while storm.second() < stopped_at + STOPPED_SECONDS {
        for client in [peer, stopped] {
            let may_avoid = client.name() == peer.name() && storm.second() < stopped_at + SUSPECTED_SECONDS;
            let answering = ask_web(client, &format!("{vip}:80"))?;
            ensure!(
                may_avoid || answering.is_superset(&servers),
                "{servers:?} run on {}, whose daemons are stopped, but only {answering:?} answer {}",
                stopped.name(),
                client.name()
            );
        }
    }
    storm.count("check: tasks keep their traffic under policy without their daemons", 1);

    stopped.start_netd()?;
    stopped.start_runner()?;
    storm.write("DELETE", &format!("/v1/services/{CONFINED}"), &Value::Null)?;
    calm::settle(storm, workload)
}

fn start_confined_tasks(storm: &Storm) -> Result<()> {
    let spec = json!({
        "mode": "global",
        "networks": ["app", "small"],
        "command": ["sleep", "infinity"],
        "labels": {"netd.policy.in": "enforce", "netd.policy.out": "enforce"},
    });
    storm.write("PUT", &format!("/v1/services/{CONFINED}"), &spec)?;

    storm.retry("a confined task on each node", || {
        for host in storm.lab.nodes() {
            let has_task = running_tasks(host).iter().any(|task| task.service == CONFINED);
            ensure!(has_task, "{} has none", host.name());
        }
        Ok(())
    })
}

/// The tasks of `web` on a host, as they name themselves in their answers: `web-1`.
fn web_tasks(host: &Host) -> BTreeSet<String> {
    let tasks = running_tasks(host).into_iter().filter(|task| task.service == "web");
    tasks.map(|task| task.id.replace('.', "-")).collect()
}

/// Connects to `address` from the host's asker for a second, and returns the tasks that answered. No connection may fail.
fn ask_web(host: &Host, address: &str) -> Result<BTreeSet<String>> {
    let tasks = running_tasks(host);
    let asker = tasks.iter().find(|task| task.service == ASKER);
    let netns = format!("/proc/{}/ns/net", asker.context("a node has no asker")?.pid);

    // With six backends, the chance that 120 connections miss one is below 1 in 100 million.
    let words = format!("--to {address} -n 120 --rate 120 --timeout-ms 2000");
    let seen = all_answered(host, Some(&netns), &words)?;
    Ok(seen.hosts().into_iter().map(str::to_owned).collect())
}

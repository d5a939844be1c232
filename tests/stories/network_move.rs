//! A service with one task moves to another network, and its published port answers throughout.
//!
//! On IPVS, the port changes its VIP in the same pass in which the former VIP loses its last backend. This cluster is
//! small enough for the guest that has IPVS.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use tests::load::{Load, command, releases};
use tests::{SERVICE, all_answered, create_app_network, in_cluster, running};

#[test]
fn a_single_task_changes_its_network_without_a_refusal() {
    in_cluster("network-move", 1, |lab| {
        let (node, client) = (lab.host("n1")?, lab.client()?);
        create_app_network(node)?;
        node.netctl("network create next")?.ok()?;
        let flags = "--publish 80 --update-order start-first --update-monitor 500ms --drain-timeout 8s";
        let server = command(node, "one");
        node.netctl(&format!("service create {SERVICE} --network app {flags} -- {server}"))?
            .ok()?;
        running(node, 1)?;

        let to = node.at(80);
        ensure!(releases(client, &to)? == ["one"], "the port answers");
        let mut load = Load::start(client, "move", &to, 10)?;
        // While both networks have a task, `app` has the port, by its lower VNI. So the first move changes the VIP when
        // the former task drains, and the second one when the new task is ready.
        for network in ["next", "app"] {
            node.netctl(&format!("service update {SERVICE} --network {network}"))?
                .ok()?;
        }
        ensure!(load.runs(), "the load ended before the updates did: nothing is proved");
        load.unharmed("a move and its way back")?;
        the_port_answers_on_a_network_without_a_ready_task(node)
    });
}

/// A task on `next` calls its own node, while the service's first task there is still starting.
fn the_port_answers_on_a_network_without_a_ready_task(node: &Host) -> anyhow::Result<()> {
    node.attach("caller", "next", None)?;
    node.netctl(&format!(
        "service update {SERVICE} --network next --detach -- sleep 600"
    ))?
    .ok()?;
    eventually("the second task's endpoint", Duration::from_secs(60), || {
        let endpoints = node.netctl("endpoint ls")?.ok()?.stdout;
        Ok(endpoints
            .lines()
            .any(|line| line.contains(SERVICE) && line.contains("next")))
    })?;
    all_answered(node, Some("caller"), &format!("--to {} -n 20", node.at(80))).map(drop)
}

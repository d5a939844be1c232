//! Fixed addresses through updates, moves, a partition and a reboot.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::HopKind;
use tests::{in_cluster, no_problems, status, trace_fails, trace_passes};

use super::steps::{LIMIT, addressed, answers, refused, serve, usage};

/// In the block of the first node with an endpoint.
const DB: [&str; 2] = ["10.77.0.20", "[fd77::14]"];

#[test]
fn an_address_follows_its_slot_and_has_one_holder() {
    in_cluster("addresses-fixed", 3, |lab| {
        let n1 = lab.host("n1")?;
        let n3 = lab.host("n3")?;
        n1.netctl("network create app --subnet 10.77.0.0/24 --subnet6 fd77::/64")?
            .ok()?;
        let near = n3.attach("near", "app", None)?.netns;
        let client = n1.attach("client", "app", None)?.netns;
        set_availability(n1, &["pause", "active", "pause"])?;
        serve(n1, "db", "--vip 10.77.0.53 --ip 10.77.0.21")?;
        answers(n1, &client, &["10.77.0.21"], "n2/db.1")?;
        n1.netctl("service update db --ip 10.77.0.20 --update-monitor 1s")?
            .ok()?;
        serve(n1, "cache", "--ip keep")?;
        let kept = addressed(n1, "cache", 1)?.remove(0);
        let both_on = |node: &str| {
            answers(n1, &client, &DB, &format!("{node}/db.1"))?;
            answers(n1, &client, &[&kept], &format!("{node}/cache.1"))
        };
        both_on("n2")?;
        answers(n3, &near, &[DB[0], "10.77.0.53", "[fd77::35]"], "n2/db.1")?;
        trace_passes(n1, "client 10.77.0.20:80")?;
        refusals(n1)?;
        n3.kill_netd()?;
        n3.start_netd()?;
        let writes = status(n3)?.writes;
        ensure!(writes.total == 0, "a restart rewrote single addresses: {writes:?}");

        n1.netctl("service update db --vip 10.77.0.54 --env-add A=1 --detach")?
            .ok()?;
        answers(n1, &client, &["10.77.0.54", "[fd77::36]"], "n2/db.1")?;
        set_availability(n1, &["pause", "drain", "active"])?;
        both_on("n3").context("after a drain")?;

        set_availability(n1, &["pause", "active"])?;
        n1.netctl("cluster update node-grace=2s")?.ok()?;
        n3.cut()?;
        both_on("n2").context("in a partition")?;
        answers(n3, &near, &DB[..1], "n3/db.1").context("behind the partition")?;
        n1.netctl("cluster update node-grace=10m --detach")?.ok()?;
        n3.heal()?;
        answers(n3, &near, &DB, "n2/db.1").context("after the partition")?;
        eventually("the old tasks to end", LIMIT, || {
            Ok(n3.processes("serve --port 80")?.is_empty())
        })?;
        no_problems(n3, LIMIT)?;

        restarts_without_managers(lab, &client)?;
        n1.netctl("service scale db=0 --detach")?.ok()?;
        eventually("the trace to name the slot", LIMIT, || {
            let at = (HopKind::Backend, "n1", "no_endpoint");
            trace_fails(n1, "client 10.77.0.20:80", at, "kept for the task db.1").map(|()| true)
        })?;
        ensure!(usage(n1)?.fixed.len() == 2);
        Ok(())
    });
}

fn set_availability(manager: &Host, of_nodes: &[&str]) -> Result<()> {
    for (n, availability) in of_nodes.iter().enumerate().rev() {
        manager
            .netctl(&format!(
                "node update n{} --availability {availability} --detach",
                n + 1
            ))?
            .ok()?;
    }
    Ok(())
}

fn refusals(n1: &Host) -> Result<()> {
    for (address, words) in [
        ("10.77.0.16", "the endpoint near on n3"),
        ("10.77.0.20", "the task db.1 on n2"),
        (&n1.v4().to_string(), "the address of the node n1"),
    ] {
        refused(
            n1,
            &format!("service create other --network app --vip {address}"),
            words,
        )?;
    }
    refused(n1, "service scale db=2", "2 replicas, but only 1")
}

fn restarts_without_managers(lab: &Lab, client: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.kill_netd()?;
    n2.stop_netd()?;
    n2.power_cut()?;
    n2.power_on()?;
    answers(n1, client, &DB, "n2/db.1").context("after a reboot without managers")?;
    n1.start_netd()?;
    n1.sees_ready(3, LIMIT).map(drop)
}

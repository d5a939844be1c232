//! What changes and faults cost a site with 100 requests a second.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Lab, Process, eventually};
use nix::sys::signal::Signal;
use serde_json::Value;
use tests::https::set_names;

use super::{QUARTER, SOON, cluster, expect_answer, ok, script, view};

const ADDRESS: &str = "198.18.0.84";

/// Starts `client.py`, which trusts the certificates in the file `root`.
pub(crate) fn start(lab: &Lab, root: &str, kind: &str) -> Result<Process> {
    let mut client = lab.client()?.spawn(kind, &["python3", &script("client"), root, kind])?;
    client.line("ready", SOON)?;
    Ok(client)
}

fn finish(what: &str, mut client: Process) -> Result<Value> {
    client.signal(Signal::SIGTERM)?;
    let output = client.wait(SOON)?.ok()?.all();
    let report: Value = serde_json::from_str(output.trim().lines().last().context("no report")?)?;
    println!("{what}: {report}");
    ensure!(report["done"] != 0, "{what}: {report}");
    Ok(report)
}

pub(crate) fn lost_nothing(what: &str, client: Process) -> Result<Value> {
    let report = finish(what, client)?;
    ensure!(report["failed"] == 0, "{what}: {report}");
    Ok(report)
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_loses_nothing_in_a_renewal_an_update_and_a_drain() {
    tests::in_lab("https-load", 3, |lab| {
        let (n1, pebble) = (lab.host("n1")?, cluster(lab, Duration::from_secs(60))?);
        set_names(
            lab.client()?,
            &format!("{} shop.test www.shop.test", lab.host("n2")?.v4()),
        )?;
        ok(n1, "service publish web https://shop.test")?;
        let websocket = start(lab, &pebble.root, "websocket")?;
        ok(n1, "service publish web https://www.shop.test")?;

        let (load, kept) = (
            start(lab, &pebble.root, "load")?,
            start(lab, &pebble.root, "keep-alive")?,
        );
        let first = view(n1, "shop.test")?.expires_at;
        eventually("the renewal", SOON, || {
            view(n1, "shop.test").map(|now| now.served && now.expires_at > first)
        })?;
        lost_nothing("a WebSocket through a new name and a renewal", websocket)?;
        lost_nothing("a connection through a renewal", kept)?;
        ensure!(lost_nothing("a renewal", load)?["serials"].as_u64() >= Some(2));

        // The drain takes the proxy from the node that the clients connect to.
        for change in [
            "service update web --env VERSION=2",
            "node update n2 --availability drain",
            "service restart netd-proxy",
            "service scale web=1",
            "service restart web",
        ] {
            let load = start(lab, &pebble.root, "load")?;
            ok(n1, change)?;
            expect_answer(lab, &pebble.root, "https://shop.test", "web")?;
            lost_nothing(change, load)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_gets_one_certificate_through_an_election_and_keeps_it_through_deaths() {
    tests::in_lab("https-faults", 3, |lab| {
        let (mut pebble, client) = (cluster(lab, QUARTER)?, lab.client()?);
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        ok(n1, &format!("address add {ADDRESS} --constraint node.hostname==n3"))?;
        ok(n1, &format!("address add {ADDRESS}"))?;
        set_names(client, &format!("{ADDRESS} shop.test"))?;

        // The challenge hangs until the leader is dead.
        client.sh("iptables-legacy -A INPUT -p tcp --sport 80 -j DROP")?.ok()?;
        ok(n1, "service publish web https://shop.test -d")?;
        let leader = tests::managers::leader(lab, n1)?;
        pebble.process.line("Attempting to validate", SOON)?;
        leader.kill_netd()?;
        client.sh("iptables-legacy -F INPUT")?.ok()?;
        let other = if leader.name() == "n2" { n3 } else { n2 };
        eventually("the certificate", SOON, || {
            Ok(view(other, "shop.test")?.expires_at.is_some())
        })?;
        leader.start_netd()?;
        tests::managers::all_reached(n1, 3)?;
        ok(n1, "service publish web https://shop.test")?;
        ensure!(pebble.counts() == [1, 1], "{:?}", pebble.counts());

        let load = start(lab, &pebble.root, "load")?;
        expect_answer(lab, &pebble.root, "https://shop.test/[1-20]", "web")?;
        n3.power_cut()?;
        eventually("the tasks to move", SOON, || {
            let tasks = tests::tasks_of(n1, "web")?;
            Ok(tasks.iter().all(|task| !task.desired || task.hostname != "n3"))
        })?;
        let report = finish("the death of the address's holder", load)?;
        ensure!(report["outage"].as_f64() < Some(5.0) && report["slowest"].as_f64() < Some(5.0));
        // If n3 has led, its successor must first ask the proxy.
        eventually(
            "the name to count as served",
            SOON,
            || Ok(view(n1, "shop.test")?.served),
        )?;
        ensure!(pebble.counts() == [1, 1], "{:?}", pebble.counts());

        // This task began before the certificate existed, and no leader is left to send it.
        n2.power_cut()?;
        n1.script("docker kill $(docker ps -q -f name=netd-proxy)", &[])?;
        let direct = format!("--resolve shop.test:443:{} https://shop.test", n1.v4());
        eventually("the restarted proxy", SOON, || {
            expect_answer(lab, &pebble.root, &direct, "web").map(|()| true)
        })
        .map(drop)
    });
}

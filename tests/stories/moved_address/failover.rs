//! Clients are served again after the holder's death, through a provider that routes and one that translates.

use std::{
    net::{IpAddr, SocketAddr},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Process, eventually, traffic::Tally};
use tests::{in_lab, managers::leader, start_tally, trace_passes};

use super::{
    PORT, ROUTED, TRANSLATED, WAIT, cloud::Cloud, comes_to_lack, create_web, has_on_device, inspect, is_served,
    settled_holder, shows,
};
use crate::egress::{Task, flag_for, is_refused, outside::Outside, still_run};

const ALL: [IpAddr; 4] = [ROUTED[0], ROUTED[1], TRANSLATED[0], TRANSLATED[1]];
/// The longest time from the holder's death until clients are served again, without the time of the provider's API.
const MAX_OUTAGE_MS: u64 = 10_000;

#[test]
fn clients_are_served_again_after_the_death_of_a_holder_that_leads() {
    in_lab("moved-failover", 4, |lab| {
        let cloud = Cloud::new(lab, 3)?;
        let [n1, n2, _, worker] = lab.nodes() else {
            anyhow::bail!("the lab has four nodes");
        };
        create_web(n1, worker.name())?;

        for address in ALL {
            let flag = if TRANSLATED.contains(&address) {
                " --translated"
            } else {
                ""
            };
            let add = format!("address add {address} --moved-by move-ip --constraint node.hostname==n1{flag}");
            shows(n1, &add, "is held by n1")?;
            is_served(lab, address)?;
            // Without --moved-by, only the constraints change.
            n1.netctl(&format!("address add {address} --constraint node.role==manager"))?
                .ok()?;
            for node in lab.nodes() {
                let should_have = node.name() == "n1" && ROUTED.contains(&address);
                ensure!(has_on_device(node, address)? == should_have, "{}", node.name());
            }
        }
        bad_input_is_refused(n1)?;
        the_tools_know_the_job(lab, worker)?;

        let outside = Outside::serve(lab)?;
        n1.netctl(&format!("service update web {}", flag_for(ROUTED)))?.ok()?;
        outside.expect_only(&ROUTED)?;
        let task = Task::find(worker, "web")?;
        let leaves_from_the_addresses = || {
            ROUTED
                .into_iter()
                .try_for_each(|source| task.comes_to_leave_from(source))
        };
        leaves_from_the_addresses()?;

        // On a slow machine, an election may have come between.
        if leader(lab, n2)?.name() != "n1" {
            n2.netctl("cluster transfer n1")?.ok()?;
        }
        ensure!(leader(lab, n2)?.name() == "n1");
        the_holder_dies(lab, &cloud, n1, n2)?;
        leaves_from_the_addresses()?;

        n1.power_on()?;
        for address in ALL {
            comes_to_lack(n1, address)?;
            ensure!(cloud.calls(address)?.len() == 2, "{:?}", cloud.calls(address)?);
        }
        tests::managers::all_reached(n1, 3)?;

        planned_moves_lose_nothing(lab, n2)?;
        leaves_from_the_addresses()?;
        outside.saw_no_other()?;
        translated_addresses_do_not_share_their_only_node(n2, worker)?;
        a_removal_leaves_nothing(lab, n2)
    });
}

fn translated_addresses_do_not_share_their_only_node(manager: &Host, node: &Host) -> Result<()> {
    let flags = format!(
        "--moved-by move-ip --translated --constraint node.hostname=={}",
        node.name()
    );
    manager.netctl(&format!("address add 203.0.113.31 {flags}"))?.ok()?;
    manager
        .netctl(&format!("address add 203.0.113.32 {flags} --detach"))?
        .ok()?;
    eventually("the second address to wait", WAIT, || {
        shows(manager, "status", "it has the translated address 203.0.113.31").map(|()| true)
    })?;
    manager.netctl("address rm 203.0.113.31 203.0.113.32")?.ok().map(drop)
}

fn bad_input_is_refused(manager: &Host) -> Result<()> {
    let [routed, _] = ROUTED;
    let [translated, _] = TRANSLATED;
    manager.sh("ip address add 203.0.113.20/32 dev lo")?.ok()?;
    let add = "address add 203.0.113.9 --moved-by";
    for (line, words) in [
        ("address add 203.0.113.9".to_owned(), "--moved-by"),
        ("address add 203.0.113.9 --translated".to_owned(), "--moved-by"),
        (
            "address add 2001:db8:9::/64 --moved-by move-ip".to_owned(),
            "is a subnet",
        ),
        (format!("{add} nothing"), "there is no job nothing"),
        (format!("{add} web"), "must be a replicated job"),
        (format!("{add} move-ip --job-timeout 1s"), "5s to 1h"),
        (
            format!("{add} move-ip --constraint node.hostname==x"),
            "no node may hold",
        ),
        (
            "address add 203.0.113.20 --moved-by move-ip".to_owned(),
            "an address of lo",
        ),
        ("service scale move-ip=1".to_owned(), "must have 0 replicas"),
        ("service rm move-ip".to_owned(), "moves the address"),
        (
            format!("service update web --egress {translated}"),
            "the provider translates",
        ),
        (
            format!("service publish web {translated}:81:80"),
            "the provider translates",
        ),
    ] {
        is_refused(manager, &line, words)?;
    }
    manager.sh("ip address del 203.0.113.20/32 dev lo")?.ok()?;

    manager.netctl(&format!("service publish web {routed}:81:80"))?.ok()?;
    let translate = format!("address add {routed} --moved-by move-ip --translated");
    is_refused(manager, &translate, "web cannot publish a port on")
}

fn the_tools_know_the_job(lab: &Lab, worker: &Host) -> Result<()> {
    let n1 = lab.host("n1")?;
    shows(worker, "address ls", "move-ip (translated)")?;
    shows(worker, "status", "move-ip")?;
    let mover = inspect(worker, TRANSLATED[0])?.moved_by.context("no job")?;
    ensure!(mover.holder_address == Some(n1.v4().into()), "{mover:?}");

    let translation = format!("translates it to {}", n1.v4());
    for (address, words) in [(ROUTED[0], "moved by the job move-ip"), (TRANSLATED[0], &translation)] {
        let trace = trace_passes(lab.host("n2")?, &format!("outside {address}:{PORT}"))?;
        ensure!(trace.hops[0].detail.contains(words), "{trace:?}");
    }

    let before = tests::balanced_connections(n1)?;
    tests::all_answered(lab.client()?, None, &format!("--to {}:81 -n 5", ROUTED[0]))?;
    eventually("the flows to count the connections", WAIT, || {
        Ok(tests::balanced_connections(n1)? >= before + 5)
    })
    .map(drop)
}

/// Starts a load on each address by TCP and by UDP, which lasts until [`finish_loads`].
fn start_loads(client: &Host, addresses: &[IpAddr], timeout_ms: u32) -> Result<Vec<(IpAddr, Process)>> {
    client.sh("rm -f /run/load-ends")?.ok()?;
    let mut loads = Vec::new();
    for address in addresses {
        for flag in ["", " --udp"] {
            let to = SocketAddr::new(*address, PORT);
            let words =
                format!("--to {to} --rate 4 --timeout-ms {timeout_ms} --duration 12 --until /run/load-ends{flag}");
            loads.push((*address, start_tally(client, &format!("load-{}", loads.len()), &words)?));
        }
    }
    Ok(loads)
}

fn finish_loads(client: &Host, mut loads: Vec<(IpAddr, Process)>) -> Result<Vec<(IpAddr, Tally)>> {
    still_run(loads.iter_mut().map(|(_, load)| load))?;
    client.sh("touch /run/load-ends")?.ok()?;
    let reports = loads
        .into_iter()
        .map(|(address, mut load)| Ok((address, load.report(WAIT)?)));
    reports.collect()
}

fn the_holder_dies(lab: &Lab, cloud: &Cloud<'_>, holder: &Host, survivor: &Host) -> Result<()> {
    // A shorter timeout than TCP's first retransmission, which would hide a second of the outage.
    let loads = start_loads(lab.client()?, &ALL, 900)?;
    let died_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    holder.power_cut()?;
    for address in ALL {
        eventually("a successor", WAIT, || {
            Ok(settled_holder(lab, survivor, address)?.name() != holder.name())
        })?;
        is_served(lab, address)?;
    }

    for (address, seen) in finish_loads(lab.client()?, loads)? {
        let call = cloud.calls(address)?.pop().context("no call")?;
        let api_ms = call.ended_ms.context("the call goes on")? - call.began_ms;
        let outage_ms = seen.last_failure_at.context("no client met the death")? - died_ms;
        println!("{address}: the last failure was {outage_ms} ms after the death; the API took {api_ms} ms");
        ensure!(outage_ms <= MAX_OUTAGE_MS + api_ms, "{address}: {outage_ms} ms, {seen}");
    }
    Ok(())
}

/// A move breaks the connections that are open at that moment, so this counts datagrams.
fn planned_moves_lose_nothing(lab: &Lab, manager: &Host) -> Result<()> {
    let address = ROUTED[0];
    let to = SocketAddr::new(address, PORT);
    lab.client()?.sh("rm -f /run/load-ends")?.ok()?;
    let words = format!("--to {to} --udp --rate 10 --timeout-ms 5000 --duration 12 --until /run/load-ends");
    let load = start_tally(lab.client()?, "planned", &words)?;

    let first = settled_holder(lab, manager, address)?;
    shows(first, "address handover", "handed over")?;
    let second = settled_holder(lab, first, address)?;
    ensure!(second.name() != first.name());
    comes_to_lack(first, address)?;

    manager.netctl(&format!("node drain {}", second.name()))?.ok()?;
    ensure!(settled_holder(lab, manager, address)?.name() != second.name());
    comes_to_lack(second, address)?;

    for (_, seen) in finish_loads(lab.client()?, vec![(address, load)])? {
        println!("a handover and a drain: {seen}");
        ensure!(seen.errors() == 0, "{seen}");
    }
    ALL.into_iter().try_for_each(|address| is_served(lab, address))
}

fn a_removal_leaves_nothing(lab: &Lab, manager: &Host) -> Result<()> {
    manager.netctl("service rm web")?.ok()?;
    for address in ALL {
        manager.netctl(&format!("address rm {address}"))?.ok()?;
        lab.nodes().iter().try_for_each(|node| comes_to_lack(node, address))?;
    }
    manager.netctl("service rm move-ip")?.ok()?;
    eventually("no service to be left", WAIT, || {
        Ok(manager.netctl("service ls -q")?.ok()?.stdout.trim().is_empty())
    })
    .map(drop)
}

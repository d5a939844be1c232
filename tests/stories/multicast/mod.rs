//! Multicast and broadcast reach the tasks of one network on all nodes, and nobody else.

mod scene;

use std::fs;

use anyhow::{Result, ensure};
use lab::{Lab, eventually};
use model::api::{HopKind, HopState};
use tests::{
    counter,
    encryption::{Wire, set_encryption},
    flow_totals, in_lab,
    managers::SETTLED,
    trace, trace_fails,
};

use scene::{PEER, Scene};

/// The listeners on the network `app`.
const BOTH: &[&str] = &["near", "far"];
const TO_MDNS: &str = "asker 224.0.0.251:5353";

#[test]
fn groups_reach_their_network_and_nobody_else() {
    in_lab("multicast", 3, story);
}

pub(crate) fn story(lab: &Lab) -> Result<()> {
    let scene = &mut Scene::new(lab)?;
    reaches_all_listeners(scene)?;
    stays_in_its_network(scene)?;
    nobody_forges_or_configures(scene)?;
    no_outsider_poses_as_a_task(scene)?;
    trace_tells_who_listens(scene)?;
    policy_judges_both_ends(scene)?;
    is_encrypted(scene)?;
    outlives_netd(scene)?;
    a_flood_is_cut_and_counted(scene)?;
    a_locked_manager_adds_an_endpoint(scene)
}

/// Waits until a trace finds so many tasks that get a copy and listen.
fn await_listeners(scene: &Scene<'_>, words: &str, count: usize) -> Result<()> {
    eventually(&format!("{count} listeners for {words}"), SETTLED, || {
        let hops = trace(scene.n1, words)?.hops;
        let listeners = hops
            .iter()
            .filter(|hop| (hop.kind, hop.state) == (HopKind::Socket, HopState::Ok));
        Ok(listeners.count() == count)
    })
    .map(drop)
}

fn reaches_all_listeners(scene: &Scene<'_>) -> Result<()> {
    await_listeners(scene, "asker [ff02::fb]:5353", 2)?;
    await_listeners(scene, "insider 10.78.0.255:5353", 2)
}

fn stays_in_its_network(scene: &mut Scene<'_>) -> Result<()> {
    // One copy of each question crosses the wire, to n2. n3 has no endpoint in `app`.
    ensure!(copies_on_wire(scene, "plain")? == 12);
    scene.ask("internal", "insider", &["far", "stranger"])?;

    // n3 gets copies while it has one. It keeps its block of addresses afterwards.
    let n3 = scene.lab.host("n3")?;
    n3.attach("guest", "app", None)?;
    eventually("copies for n3", SETTLED, || Ok(copies_on_wire(scene, "guest")? == 24))?;
    n3.netctl("endpoint rm guest")?.ok()?;
    eventually("no copies for n3", SETTLED, || Ok(copies_on_wire(scene, "left")? == 12)).map(drop)
}

/// Asks on `app`, and counts the questions that can be read between the nodes.
fn copies_on_wire(scene: &mut Scene<'_>, step: &'static str) -> Result<usize> {
    let wire = Wire::record(scene.lab)?;
    scene.ask(step, "asker", BOTH)?;
    wire.markers()
}

fn nobody_forges_or_configures(scene: &mut Scene<'_>) -> Result<()> {
    for tasks in [["asker", "near", "insider"], ["asker", "far", "stranger"]] {
        let addresses = tasks.map(|task| scene.address_of(task)).join(" ");
        scene.run_peer("asker", &format!("craft {addresses}"))?;
        scene.expect(BOTH, &["honest"; 2])?;
    }
    Ok(())
}

fn no_outsider_poses_as_a_task(scene: &mut Scene<'_>) -> Result<()> {
    scene.netctl("service publish near 5353/udp")?;
    let line = format!("python3 -S {PEER} pose {} {}", scene.address_of("asker"), scene.n1.v6());
    scene.lab.client()?.sh(&line)?.ok()?;
    scene.expect(&["near"], &["honest"])?;
    scene.netctl("service unpublish near 5353/udp").map(drop)
}

fn trace_tells_who_listens(scene: &Scene<'_>) -> Result<()> {
    await_listeners(scene, TO_MDNS, 2)?;
    for (to, kind, reason, text) in [
        ("233.252.0.2:5353", HopKind::Socket, "no_member", "no other task"),
        ("255.255.255.255:67", HopKind::Source, "not_carried", "DHCP"),
        ("10.78.0.255:5353", HopKind::Source, "no_route", "its networks"),
    ] {
        trace_fails(scene.n1, &format!("asker {to}"), (kind, "n1", reason), text)?;
    }
    Ok(())
}

fn policy_judges_both_ends(scene: &mut Scene<'_>) -> Result<()> {
    scene.netctl("policy allow asker near:5353/udp")?;
    scene.netctl("network update app --policy-in enforce")?;
    // An announcement does not open its port to a task without a rule.
    scene.run_peer("near", "announce 224.0.0.251")?;
    scene.run_peer("far", &format!("announce {}", scene.address_of("near")))?;
    scene.ask("policy-in", "asker", &["near"])?;
    trace_fails(
        scene.n1,
        TO_MDNS,
        (HopKind::Device, "n2", "policy_in"),
        "asker far:5353/udp",
    )?;

    // Neither of these rules covers the whole network.
    scene.netctl("policy allow asker outside")?;
    scene.netctl("policy allow asker 10.77.0.254/31")?;
    scene.netctl("network update app --policy-out enforce")?;
    scene.ask("policy-out", "asker", &[])?;
    let rule = "asker network:app:5353/udp";
    trace_fails(scene.n1, TO_MDNS, (HopKind::Source, "n1", "policy_out"), rule)?;
    let learned = scene.netctl("policy learn")?;
    ensure!(learned.contains(rule), "{learned}");

    scene.netctl(&format!("policy allow {rule}"))?;
    scene.ask("allowed", "asker", BOTH)?;
    scene
        .netctl("network update app --policy-in off --policy-out off")
        .map(drop)
}

fn is_encrypted(scene: &mut Scene<'_>) -> Result<()> {
    set_encryption(scene.n1, "on")?;
    ensure!(copies_on_wire(scene, "encrypted")? == 0);
    Ok(())
}

fn outlives_netd(scene: &mut Scene<'_>) -> Result<()> {
    let nodes = [scene.n1, scene.lab.host("n2")?];
    for node in nodes {
        node.stop_netd()?;
    }
    scene.ask("stopped", "asker", BOTH)?;

    for node in nodes {
        node.start_netd()?;
    }
    scene.n1.sees_ready(3, SETTLED)?;
    scene.ask("restarted", "asker", BOTH)
}

fn a_flood_is_cut_and_counted(scene: &mut Scene<'_>) -> Result<()> {
    const FLOOD: u64 = 10_000;
    const RATE: f64 = 1_000.0;

    let seconds: f64 = scene.run_peer("asker", &format!("flood {FLOOD}"))?.json()?;
    scene.ask("beside-a-flood", "insider", &["far", "stranger"])?;

    // The burst is one second's worth. The margin covers the kernel's coarse clock, and the earlier questions.
    let dropped = counter(scene.n1, "drop_multicast_rate_limit")?;
    let passed = (FLOOD - dropped) as f64;
    ensure!(
        dropped > 0 && (0.9 * RATE..RATE * (seconds + 1.1)).contains(&passed),
        "{passed} packets have passed in {seconds} s"
    );

    let rows = flow_totals(scene.n1, "--service asker")?;
    let shown: u64 = rows
        .iter()
        .filter_map(|row| row.counts.drops.get("multicast_rate_limit"))
        .sum();
    ensure!(shown == dropped, "{dropped} were dropped: {rows:?}");
    Ok(())
}

/// Leaves the state of a netd that has stored an endpoint, and died before it could attach it.
fn a_locked_manager_adds_an_endpoint(scene: &mut Scene<'_>) -> Result<()> {
    let n1 = scene.n1;
    let state = n1.folder().join("state");
    scene.netctl("cluster update autolock=true")?;
    eventually("n1 to be sealed", SETTLED, || Ok(state.join("identity/lock").exists()))?;

    let endpoints = fs::read(state.join("endpoints.json"))?;
    scene.netctl("endpoint rm asker")?;
    n1.stop_netd()?;
    fs::write(state.join("endpoints.json"), endpoints)?;
    n1.start_netd()?;

    eventually("answers from both nodes", SETTLED, || {
        scene.run_peer("asker", "ask locked text near far")?;
        Ok(true)
    })
    .map(drop)
}

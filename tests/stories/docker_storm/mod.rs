//! Five nodes with containers under a seeded schedule of faults. `cargo xtask storm` sets its length and seed.
//!
//! Three managers and two workers run containers, while services change and clients send requests under enforced
//! policy. Requests may fail during faults, and the summary counts them. The long run has one minute of seed 1.
//!
//! # Faults
//!
//! Each minute has each of these faults once, for 1 to 14 s, and they overlap:
//!
//! - netd, netd-run, dockerd or a node's containers are killed, netd is stopped, or all threads of a manager except
//!   Raft's are frozen.
//! - A host freezes or reboots, or its address flaps. A reboot keeps unsynced data; only the simulator loses it.
//! - A disk is full, or its syncs hang.
//! - Nodes or pairs are cut off, a port is blocked, the MTU is small, or 30 % of the packets are lost.
//!
//! Before these, each minute has one *lasting* fault of 37 s by itself: a half-alive node, a step of the clock, a
//! locked manager or a copied disk. Five successive seeds of three minutes have them all. Each minute also switches
//! encryption off and on, and rotates keys. Once in each storm the leader hangs, and both daemons of a worker stop for
//! 20 s.
//!
//! # Checks
//!
//! - Throughout, no acknowledged write is lost, no address has two holders, no completed task runs again, nothing plain
//!   crosses an encrypted wire, no packet leaves past its egress address, and no daemon ends by itself.
//! - A restart of netd, a busy netd and 5 % of lost packets break no connection, and move no task or sticky client.
//! - 15 s into a lasting fault, `status` names the node if any request fails. After 30 s, requests through healthy
//!   nodes succeed.
//! - Within two minutes of the last fault, tasks, names and forwarding equal the intent, no node has a problem, and a
//!   restarted netd writes nothing to the kernel.
//! - After the services' removal, the daemons of two nodes have returned to within 8 MiB of their memory, and to within
//!   four open files. Debug programs use megabytes more for their stacks, so run long storms with release programs.
//!
//! A failure leaves a directory in `target/tmp` with all logs, each node's `state.txt`, and the last recording of the
//! wire.

mod calm;
mod evidence;
mod faults;
mod hung_leader;
mod invariants;
mod judges;
mod processes;
mod schedule;
mod stopped_daemons;
mod storm;
mod truth;
mod tunnel;
mod way_out;
mod workload;

use std::thread;

use anyhow::{Context, Result, ensure};
use lab::{DaemonOptions, Host, Lab, Options};
use model::api::CustodyView;
use serde_json::{Value, json};
use tests::containers::form_docker_cluster;
use tests::encryption::{Wire, provide_wireguard};
use tests::half_alive::check_suspicions_cost_nothing;
use tests::{in_lab_with, managers, tally};

use invariants::{Monitor, Writes};
use judges::Usage;
use schedule::{Change, MANAGERS, NODES, Schedule, TunnelChange};
use storm::{Storm, TICK};
use tunnel::Tunnel;
use workload::Workload;

/// With these, a fault of seconds moves tasks, misses a key, and puts a manager behind a snapshot.
const SETTINGS: &str = "node-grace=2s gossip-key-rotation=15s snapshot-interval=40 log-retention=5";

#[test]
fn the_cluster_keeps_its_promises() {
    let setting = |name| std::env::var(name).map_or(1, |text| text.parse::<u64>().expect(name));
    let (minutes, seed) = (setting("NETD_STORM_MINUTES"), setting("NETD_STORM_SEED"));
    let options = Options {
        nodes: NODES as u8,
        clients: 2,
        daemon: DaemonOptions {
            level: Some("info,netd_reconcile=debug,kernel::bpf=debug".into()),
            ..DaemonOptions::default()
        },
        ..Options::default()
    };
    in_lab_with("storm", options, |lab| {
        let storm = Storm::new(lab);
        storm.say(&format!("forming the cluster for {minutes} min of seed {seed}"));
        let result = run(&storm, seed, minutes * 60);
        storm.print_counts();
        result.with_context(|| {
            let saved = evidence::save(lab).map_or_else(|e| format!("not saved: {e:#}"), |f| f.display().to_string());
            format!("logs and state: {saved}\nto repeat: cargo xtask storm --minutes {minutes} --seed {seed}")
        })
    });
}

fn run(storm: &Storm, seed: u64, seconds: u64) -> Result<()> {
    let schedule = Schedule::new(seed, seconds);
    let nodes = storm.lab.nodes();
    let survivors = schedule.survivors.map(|node| &nodes[node]);
    form(storm.lab)?;
    let outside = way_out::watch(storm)?;
    workload::start_askers(storm)?;
    calm::settle(storm, &Workload::default())?;
    let before = measure(&survivors)?;
    let mut workload = deploy_in_plain(storm)?;
    truth::endure(storm, &schedule, &mut workload)?;
    hung_leader::check_takeover(storm, &nodes[schedule.expendable()[0]], &workload)?;
    stopped_daemons::check_traffic(storm, &nodes[schedule.expendable()[1]], survivors[1], &mut workload)?;
    check_suspicions_cost_nothing(storm.lab, survivors[0], &nodes[schedule.expendable()[1]])?;
    storm.count("check: the suspicion of a healthy node costs nothing", 1);
    calm::settle(storm, &workload)?;
    let mut tunnel = Tunnel::new(storm);
    tunnel.apply(TunnelChange::Encrypt(true))?;
    tunnel.record_when_on()?;

    storm.restart_clock();
    let mut monitor = Monitor::default();
    thread::scope(|scope| {
        let main = scope.spawn(|| storm.note(rage(storm, &schedule, seconds, &mut workload, &mut tunnel)));
        while !main.is_finished() {
            storm.note(monitor.sample(storm));
            thread::sleep(TICK * 2);
        }
    });
    storm.verdict()?;

    calm::grow_maps(storm)?;
    for node in (0..NODES).filter(|node| !schedule.survivors.contains(node)) {
        calm::restart_writes_nothing(storm, &nodes[node])?;
    }
    monitor.sample(storm)?;
    tunnel.apply(TunnelChange::Encrypt(false))?;
    way_out::check_recovery(storm)?;
    way_out::close(storm)?;
    for name in workload.names() {
        storm.write("DELETE", &format!("/v1/services/{name}"), &Value::Null)?;
    }
    calm::equals_intent(storm, &Workload::default())?;
    way_out::check(storm, &outside)?;
    resources_return(storm, &before)?;
    survivors
        .iter()
        .try_for_each(|host| calm::restart_writes_nothing(storm, host))
}

fn form(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        faults::mount_disks(node)?;
        provide_wireguard(node)?;
    }
    form_docker_cluster(lab, true)?;
    let n1 = lab.host("n1")?;
    n1.netctl("node promote n2 n3")?.ok()?;
    managers::all_reached(n1, MANAGERS)?;
    // So few addresses soon pass from node to node.
    n1.netctl("network create small --subnet 10.81.0.0/27")?.ok()?;
    n1.netctl(&format!("cluster update {SETTINGS}"))?.ok().map(drop)
}

/// Starts the first services, and shows that a recording finds the marker in their answers.
fn deploy_in_plain(storm: &Storm) -> Result<Workload> {
    let mut workload = Workload::default();
    let wire = Wire::record(storm.lab)?;
    for change in [
        Change::CreateOrRemove("web"),
        Change::CreateOrRemove("db"),
        Change::RunJob,
    ] {
        workload.apply(storm, change, 0)?;
    }
    calm::settle(storm, &workload)?;
    for node in &storm.lab.nodes()[..2] {
        tally(storm.lab.client()?, None, &format!("--to {} -n 5", node.at(80)))?;
    }
    let markers = wire.markers()?;
    ensure!(markers > 0, "no marker shows without encryption");
    storm.count("check: markers on the plain wire", markers as u64);
    Ok(workload)
}

/// Follows the schedule, and waits until the cluster has recovered.
fn rage(storm: &Storm, schedule: &Schedule, seconds: u64, workload: &mut Workload, tunnel: &mut Tunnel) -> Result<()> {
    let gossip_key = || {
        let custody: CustodyView = storm.read("/v1/cluster/custody")?;
        custody.gossip.keys.first().copied().context("no gossip key")
    };
    let first_key = gossip_key()?;
    let mut writes = Writes::default();
    thread::scope(|scope| {
        scope.spawn(|| storm.note(workload.follow(storm, &schedule.changes)));
        scope.spawn(|| storm.note(tunnel.follow(&schedule.tunnel)));
        scope.spawn(|| storm.note(writes.make(storm, seconds)));
        scope.spawn(|| storm.note(workload::ask(storm, seconds)));
        for track in schedule.faults.values() {
            scope.spawn(move || storm.note(faults::inflict(storm, track)));
        }
    });
    storm.verdict()?;
    storm.say("the faults are over");
    storm.lab.nodes().iter().try_for_each(faults::daemons_run)?;
    calm::equals_intent(storm, workload)?;
    storm.count("rotation: gossip key", (gossip_key()? - first_key).into());
    writes.check(storm)
}

/// The name, pid and usage of each daemon.
fn measure(hosts: &[&Host]) -> Result<Vec<(String, u32, Usage)>> {
    let mut all = Vec::new();
    for host in hosts {
        for (daemon, pid) in [("netd", host.netd_pid()?), ("netd-run", host.runner_pid()?)] {
            all.push((format!("{daemon} on {}", host.name()), pid, processes::usage(pid)?));
        }
    }
    Ok(all)
}

fn resources_return(storm: &Storm, before: &[(String, u32, Usage)]) -> Result<()> {
    // A leader has more connections, and n1 led at first.
    storm.retry("n1 to lead", || {
        if managers::leader(storm.lab, storm.manager())?.name() == "n1" {
            return Ok(());
        }
        storm.write("POST", "/v1/cluster/transfer", &json!({"to": "n1"}))
    })?;
    for (daemon, pid, before) in before {
        let after = storm.retry(&format!("the resources of {daemon} to return"), || {
            let after = processes::usage(*pid)?;
            judges::returned(before, &after).map(|()| after)
        })?;
        let files = format!("{} -> {} open files", before.files.len(), after.files.len());
        storm.say(&format!("{daemon}: {} -> {} KiB, {files}", before.kib, after.kib));
        storm.count("check: a daemon's memory and open files have returned", 1);
    }
    Ok(())
}

//! `--stop-when-cut-off`: the tasks of a slot append to one file that all hosts share, and never two at a time.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use tests::{create_app_network, in_cluster};

const SOON: Duration = Duration::from_secs(30);
/// Each run repeats a line of its own, and ignores SIGTERM.
const WRITE: &str =
    r#"trap '' TERM; read run </proc/sys/kernel/random/uuid; while :; do echo "$HOST $run" >>"$0"; sleep 0.1; done"#;

pub(crate) fn create_writer(lab: &Lab, flags: &str) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("cluster update node-grace=0s daemon-grace=0s")?.ok()?;
    let file = lab.folder().join("rows");
    fs::write(&file, "")?;
    let line =
        format!("netctl service create db -d --network app --constraint node.role==worker --stop-grace 1s {flags}");
    let file = file.to_string_lossy();
    let rest = ["--env", "HOST={{.Node}}", "--", "sh", "-c", WRITE, &file];
    n1.run(&Vec::from_iter(line.split(' ').chain(rest)))?.ok().map(drop)
}

/// Waits until run number `count` has written for a while, and returns its host. Fails if any two runs overlapped.
pub(crate) fn writer(lab: &Lab, count: usize) -> Result<&Host> {
    let mut text = String::new();
    eventually(&format!("writer {count}"), SOON, || {
        text = fs::read_to_string(lab.folder().join("rows"))?;
        let runs = BTreeSet::from_iter(text.lines());
        Ok(runs.len() >= count && runs.iter().all(|run| text.matches(run).count() >= 5))
    })?;
    let mut turns = Vec::from_iter(text.lines());
    turns.dedup();
    ensure!(
        turns.len() == count,
        "expected {count} writers, one after the other: {turns:?}"
    );
    lab.host(turns[count - 1].split_once(' ').context("no host")?.0)
}

pub(crate) fn writes(host: &Host) -> Result<bool> {
    // The brackets keep grep from finding itself.
    Ok(host
        .run(&["sh", "-c", "grep -qs 'random/[u]uid' /proc/[0-9]*/cmdline"])?
        .success())
}

#[test]
fn one_writer_through_a_cut_and_a_dead_netd() {
    in_cluster("cut-off", 3, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        create_writer(lab, "--stop-when-cut-off 5s")?;
        let first = writer(lab, 1)?;
        first.cut()?;
        let second = writer(lab, 2)?;
        ensure!(second.name() != first.name());
        first.heal()?;
        n1.sees_ready(3, SOON)?;

        // The new netd-run has only its records and the leases.
        second.kill_netd()?;
        second.kill_runner()?;
        second.start_runner()?;
        ensure!(writer(lab, 3)?.name() == first.name());
        Ok(())
    });
}

#[test]
fn a_drain_does_not_wait_for_the_lease_and_a_boot_waits_for_a_leader() {
    in_cluster("cut-off-boot", 3, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        create_writer(lab, "--stop-when-cut-off 10m")?;
        n1.netctl(&format!("node drain {}", writer(lab, 1)?.name()))?.ok()?;
        let home = writer(lab, 2)?;

        n1.netctl("cluster update node-grace=1h daemon-grace=1h")?.ok()?;
        home.power_cut()?;
        home.sh("rm /run/netd/leases.json")?.ok()?;
        let log = || fs::read_to_string(home.folder().join("netd-run.log"));
        let before = log()?.len();
        home.start_netd()?;
        home.start_runner()?;
        eventually("the task to say why it waits", SOON, || {
            Ok(log()?[before..].contains("waiting for a leader"))
        })?;
        ensure!(!writes(home)?, "it started without a leader");
        home.heal()?;
        ensure!(writer(lab, 3)?.name() == home.name());
        Ok(())
    });
}

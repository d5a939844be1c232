//! Shows that the suspicion of a healthy node costs nothing.
//!
//! A restart of netd, a busy host and lost packets all make the other nodes suspect one. That must break no
//! connection, move no task or sticky client, and never take a service's last backend out.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use lab::{
    Host, Lab, Process,
    traffic::{HeldConnections, Tally},
};

use super::filter_at_switch;
use crate::{all_answered, inspect_node, known};

const LIMIT: Duration = Duration::from_secs(120);
/// Lost packets may delay a request, since TCP doubles its wait with each.
const TIMEOUT: &str = "--timeout-ms 30000";
const SPREAD_PORT: u16 = 8081;
const STICKY_PORT: u16 = 8082;
const LONELY_PORT: u16 = 8083;

/// Makes the cluster suspect `suspect` in three ways, while clients enter through `entrance`. The network `app` must
/// exist.
pub fn check_suspicions_cost_nothing(lab: &Lab, entrance: &Host, suspect: &Host) -> Result<()> {
    let client = lab.client()?;
    create_services(lab, entrance, suspect)?;
    let list_tasks = || anyhow::Ok(BTreeSet::from_iter(suspect.processes("lab-tool serve")?));
    let tasks = list_tasks()?;
    ensure!(!tasks.is_empty(), "no task runs on {}", suspect.name());

    let end = lab.folder().join("good-day-ends");
    let start = |verb: &str, port: u16, flags: &str| -> Result<Process> {
        let limits = format!("{TIMEOUT} --duration 10 --until {} --announce", end.display());
        let line = format!("lab-tool {verb} --to {} {flags} {limits}", entrance.at(port));
        let mut load = client.spawn(&format!("{verb}-{port}"), &Vec::from_iter(line.split(' ')))?;
        load.line("ready", LIMIT)?;
        Ok(load)
    };
    let mut held = start("hold", SPREAD_PORT, "--life 8 --every-ms 200")?;
    let mut spread = start("tally", SPREAD_PORT, "--rate 20")?;
    let mut sticky = start("tally", STICKY_PORT, "--rate 20")?;
    let mut lonely = start("tally", LONELY_PORT, "--rate 20")?;

    let suspect_id = inspect_node(entrance, suspect.name())?.id;
    let suspicion = format!("member suspected, preferring other backends node={suspect_id}\n");
    let count_suspicions = || anyhow::Ok(entrance.netd_log()?.matches(&suspicion).count());
    let earlier_suspicions = count_suspicions()?;
    cause_suspicions(lab, entrance, suspect)?;
    fs::write(&end, "")?;
    ensure!(
        count_suspicions()? > earlier_suspicions,
        "{} was never suspected, so nothing is proved",
        suspect.name()
    );

    let held: HeldConnections = held.report(LIMIT)?;
    ensure!(
        held.failed.is_empty() && held.cut == 0,
        "open connections broke: {held:?}"
    );
    for (load, most_tasks) in [(&mut spread, usize::MAX), (&mut sticky, 1), (&mut lonely, 1)] {
        let seen: Tally = load.report(LIMIT)?;
        ensure!(seen.errors() == 0 && seen.answered.len() <= most_tasks, "{seen}");
    }
    ensure!(list_tasks()? == tasks, "a task of {} has moved", suspect.name());
    entrance.netctl("service rm spread sticky lonely")?.ok().map(drop)
}

fn create_services(lab: &Lab, entrance: &Host, suspect: &Host) -> Result<()> {
    let on_suspect = format!("--constraint node.hostname=={}", suspect.name());
    let create = |name: &str, port: u16, flags: &str| {
        let command = format!("{} serve --port 80", entrance.tool());
        let line = format!("service create {name} --network app -p {port}:80 {flags} -- {command}");
        entrance.netctl(&line)?.ok().map(drop)
    };
    let nodes = u32::try_from(lab.nodes().len())?;
    create("spread", SPREAD_PORT, "--mode global")?;
    create("lonely", LONELY_PORT, &on_suspect)?;
    known(lab, "spread", nodes)?;
    known(lab, "lonely", 1)?;

    // The client meets the task on the suspect before the service gets others.
    entrance
        .netctl(&format!("node label {} sticky=yes", suspect.name()))?
        .ok()?;
    create(
        "sticky",
        STICKY_PORT,
        "--mode global --sticky source-ip --constraint node.labels.sticky==yes",
    )?;
    known(lab, "sticky", 1)?;
    let first = format!("--to {} -n 1", entrance.at(STICKY_PORT));
    all_answered(lab.client()?, None, &first)?;
    entrance
        .netctl(&format!("node label {} sticky=yes", entrance.name()))?
        .ok()?;
    known(lab, "sticky", 2)
}

fn cause_suspicions(lab: &Lab, entrance: &Host, suspect: &Host) -> Result<()> {
    let client = lab.client()?;
    let ask_for_two_seconds = || {
        let words = format!("--to {} -n 40 --rate 20 {TIMEOUT}", entrance.at(SPREAD_PORT));
        all_answered(client, None, &words)
    };

    suspect.stop_netd()?;
    ask_for_two_seconds().context("during a restart of netd")?;
    suspect.start_netd()?;
    entrance.sees_ready(lab.nodes().len(), LIMIT)?;

    suspect.pause_netd()?;
    ask_for_two_seconds().context("while netd gets no CPU")?;
    suspect.resume_netd()?;

    let (name, lose) = (suspect.name(), "numgen random mod 100 < 5 drop");
    let mend = filter_at_switch(lab, suspect, &format!("iifname {name} {lose}; oifname {name} {lose}"))?;
    for _ in 0..3 {
        ask_for_two_seconds().context("while packets are lost")?;
    }
    mend()
}

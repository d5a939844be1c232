//! `cargo xtask bench joins`: a thousand nodes join three managers at once and keep their streams open.
//!
//! The managers are real daemons, in a new cluster each round. To fit on one machine, the nodes share one process
//! (`netd/examples/joiners.rs`). Each has its own key, certificate and connections, and runs the daemon's code. All
//! connect to the leader, which is its worst case.
//!
//! The simulated nodes share the cores with the managers, and take about two thirds of the CPU time.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde::Deserialize;

use super::figure::Figure;
use super::process::cpu_seconds;
use super::raft::Disk;
use super::raft::netd::Managers;
use super::{Effort, OldRelease, mib};
use xtask::ui;

/// The program that simulates the nodes.
pub(super) const LOAD: &str = "joiners";
/// Timeout for all joins.
const PATIENCE: Duration = Duration::from_secs(120);
/// Sampling interval of a manager's CPU time.
const LOOK: Duration = Duration::from_millis(100);
/// Samples per second.
const WINDOW: usize = 10;

/// The nodes' report.
#[derive(Debug, Deserialize)]
struct JoinEvent {
    joined_s: f64,
    join_p50_s: f64,
    join_p99_s: f64,
    complete_s: f64,
    tries: u32,
    broken: u32,
    increments: u64,
    cpu_s: f64,
}

struct Round {
    told: JoinEvent,
    /// CPU seconds of the leader, from the start until all knew of all.
    leader_s: f64,
    /// Cores that it took in its busiest second.
    busiest: f64,
    /// CPU seconds of the busier one of the others.
    follower_s: f64,
    resident: f64,
    /// Share of a core that the leader takes while nothing happens.
    idle: f64,
}

/// The command of [`LOAD`]. It is prepared ahead, so that the request for the token is not measured.
pub(super) struct Joiners<'a> {
    client: &'a lab::Host,
    program: String,
    words: String,
}

impl<'a> Joiners<'a> {
    pub(super) fn new(
        programs: &Path,
        managers: &'a Managers,
        leader: &lab::Host,
        nodes: usize,
    ) -> anyhow::Result<Self> {
        let (token, at, others) = (leader.join_token()?, leader.at(2377), managers.lab().nodes().len());
        Ok(Joiners {
            client: managers.lab().client()?,
            program: programs.join("examples").join(LOAD).display().to_string(),
            words: format!("--token {token} --at {at} --nodes {nodes} --others {others}"),
        })
    }

    pub(super) fn start(&self, flags: &[&str]) -> anyhow::Result<lab::Process> {
        let words: Vec<&str> = self.words.split(' ').collect();
        self.client
            .spawn(LOAD, &[&[self.program.as_str()], flags, &words].concat())
    }
}

pub(super) fn run(
    programs: &Path,
    effort: Effort,
    nodes: u32,
    old: Option<&OldRelease>,
) -> anyhow::Result<Vec<Figure>> {
    let measure = |old: Option<&OldRelease>| {
        let managers = old.map_or("today's", |old| &old.revision);
        let round = ui::during(&format!("{nodes} nodes join {managers} managers"), || {
            one(programs, old, nodes, effort)
        })?;
        let t = &round.told;
        eprintln!(
            "    {:.2} s until all knew of all; leader {:.2} CPU s, {:.2} in its busiest second; nodes {:.1} CPU s; \
             {} tries, {} streams broken, {} increments",
            t.complete_s, round.leader_s, round.busiest, t.cpu_s, t.tries, t.broken, t.increments
        );
        anyhow::Ok(round)
    };
    let (mut rounds, mut old_rounds) = (Vec::new(), Vec::new());
    for _ in 0..effort.rounds {
        rounds.push(measure(None)?);
        if old.is_some() {
            old_rounds.push(measure(old)?);
        }
    }
    let figure = |metric, unit, of: fn(&Round) -> f64| {
        let pairs: Vec<_> = rounds.iter().map(of).zip(old_rounds.iter().map(of)).collect();
        old.and_then(|old| Figure::of_costs("joins", metric, old.revision.clone(), unit, &pairs))
            .unwrap_or_else(|| Figure::own("joins", metric, unit, &rounds.iter().map(of).collect::<Vec<_>>()))
    };
    Ok(vec![
        figure("all_know_all_s", "s", |r| r.told.complete_s),
        figure("all_joined_s", "s", |r| r.told.joined_s),
        figure("join_p50_s", "s", |r| r.told.join_p50_s),
        figure("join_p99_s", "s", |r| r.told.join_p99_s),
        figure("leader_cores", "cores", |r| r.leader_s / r.told.complete_s),
        figure("leader_busiest_second", "cores", |r| r.busiest),
        figure("leader_cpu_s", "CPU s", |r| r.leader_s),
        figure("follower_cpu_s", "CPU s", |r| r.follower_s),
        figure("nodes_cpu_s", "CPU s", |r| r.told.cpu_s),
        figure("leader_rss_mib", "MiB", |r| r.resident),
        figure("leader_idle_pct", "% of a core", |r| r.idle * 100.0),
    ])
}

fn one(programs: &Path, old: Option<&OldRelease>, nodes: u32, effort: Effort) -> anyhow::Result<Round> {
    let disk = Disk::new(programs)?;
    let managers = Managers::of_release("joins-netd", programs, old, disk.path(), 1)?;
    let leader = managers.node(managers.leader()?)?;
    let pid = leader.netd_pid()?;
    let others: Vec<u32> = managers
        .lab()
        .nodes()
        .iter()
        .filter(|n| n.name() != leader.name())
        .map(lab::Host::netd_pid)
        .collect::<anyhow::Result<_>>()?;
    let joiners = Joiners::new(programs, &managers, leader, nodes.try_into()?)?;
    let seconds = PATIENCE.as_secs().to_string();
    let cpu = |pids: &[u32]| {
        pids.iter()
            .map(|p| cpu_seconds(*p))
            .collect::<anyhow::Result<Vec<f64>>>()
    };
    let (before, before_others) = (cpu_seconds(pid)?, cpu(&others)?);
    let over = AtomicBool::new(false);
    let (told, busiest, process) = std::thread::scope(|scope| {
        let busiest = scope.spawn(|| busiest_second(pid, &over));
        let ran = joiners.start(&["--seconds", &seconds]).and_then(|mut process| {
            let line = process.line("complete_s", PATIENCE + Duration::from_secs(10))?;
            let told: JoinEvent = serde_json::from_str(&line).context("reading the report of the joining nodes")?;
            anyhow::Ok((told, process))
        });
        over.store(true, Ordering::Relaxed);
        let busiest = busiest.join().unwrap_or(f64::NAN);
        ran.map(|(told, process)| (told, busiest, process))
    })?;
    let leader_s = cpu_seconds(pid)? - before;
    let follower_s = before_others.iter().zip(cpu(&others)?).map(|(b, a)| a - b);
    let follower_s = follower_s.fold(0.0, f64::max);
    ensure!(
        managers.node(managers.leader()?)?.name() == leader.name(),
        "the lead has changed meanwhile"
    );
    let resident = mib(lab::resident(pid)?);
    let (time, from) = (effort.idle(), Instant::now());
    let quiet = cpu_seconds(pid)?;
    std::thread::sleep(time);
    let idle = (cpu_seconds(pid)? - quiet) / from.elapsed().as_secs_f64();
    // Until here the streams were open.
    drop(process);
    Ok(Round {
        told,
        leader_s,
        busiest,
        follower_s,
        resident,
        idle,
    })
}

/// The cores that a process uses in its busiest second until `over` is set, or in the whole run if that is shorter.
fn busiest_second(pid: u32, over: &AtomicBool) -> f64 {
    let begun = Instant::now();
    let mut seen = Vec::new();
    while !over.load(Ordering::Relaxed) {
        if let Ok(cpu) = cpu_seconds(pid) {
            seen.push((begun.elapsed().as_secs_f64(), cpu));
        }
        std::thread::sleep(LOOK);
    }
    let apart = WINDOW.min(seen.len().saturating_sub(1)).max(1);
    let windows = seen.iter().zip(seen.iter().skip(apart));
    windows.map(|(a, b)| (b.1 - a.1) / (b.0 - a.0)).fold(0.0, f64::max)
}

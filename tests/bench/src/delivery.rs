//! Measures how soon a placement reaches its node. Three real managers stream to a hundred nodes in one process
//! (`netd/examples/joiners.rs`). Each scaling step gives every node one more slot.
//!
//! The time runs from starting `netctl` until the node's view has the slot. It includes the command, fsync, quorum and
//! the stream.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use lab::{Process, time_until};
use serde::Deserialize;

use super::Effort;
use super::figure::Figure;
use super::joins::Joiners;
use super::raft::Disk;
use super::raft::netd::Managers;
use xtask::ui;

/// Nodes that stream.
const AGENTS: usize = 100;
/// Times that the service grows in a round.
const STEPS: usize = 10;
const LIMIT: Duration = Duration::from_secs(60);

/// A node's report that it received its slots.
#[derive(Deserialize)]
struct Heard {
    new_slots: usize,
    at_us: u64,
}

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Figure> {
    let mut rounds = Vec::new();
    for _ in 0..effort.rounds {
        let mut seen = ui::during(&format!("slots reach {AGENTS} nodes"), || round(programs))?;
        seen.sort_by(f64::total_cmp);
        let at = |percent: usize| {
            seen.get((seen.len() * percent).div_ceil(100).saturating_sub(1))
                .copied()
        };
        let p99 = at(99).context("no slot was heard of")?;
        eprintln!(
            "    {} slots reached their nodes: p50 {:.3} s, p99 {p99:.3} s, last {:.3} s",
            seen.len(),
            at(50).unwrap_or(f64::NAN),
            at(100).unwrap_or(f64::NAN)
        );
        rounds.push(p99);
    }
    Ok(Figure::own("placement", "delivery_p99_s", "s", &rounds))
}

/// Seconds that each slot took.
fn round(programs: &Path) -> anyhow::Result<Vec<f64>> {
    let disk = Disk::new(programs)?;
    let managers = Managers::new("delivery-netd", programs, disk.path(), 1)?;
    let leader = managers.node(managers.leader()?)?;
    // Every slot goes to a node that streams.
    for node in managers.lab().nodes() {
        leader
            .netctl(&format!("node update {} --availability drain --detach", node.name()))?
            .ok()?;
    }
    let mut agents = Joiners::new(programs, &managers, leader, AGENTS)?.start(&["--tell-slots"])?;
    agents.line("complete_s", LIMIT * 2)?;
    leader
        .netctl("service create web --replicas 0 --detach -- true")?
        .ok()?;
    let mut seen = Vec::new();
    for step in 1..=STEPS {
        let before = heard(&agents)?.len();
        let start = SystemTime::now();
        leader
            .netctl(&format!("service scale web={} --detach", step * AGENTS))?
            .ok()?;
        let now = time_until("each node to hear of its slot", LIMIT, || {
            let all = heard(&agents)?;
            Ok(all.iter().map(|h| h.new_slots).sum::<usize>() >= step * AGENTS)
        })
        .and_then(|_| heard(&agents))?;
        let start = start.duration_since(SystemTime::UNIX_EPOCH)?.as_micros();
        for h in now.iter().skip(before) {
            let took = Duration::from_micros(h.at_us).saturating_sub(Duration::from_micros(u64::try_from(start)?));
            seen.extend(std::iter::repeat_n(took.as_secs_f64(), h.new_slots));
        }
    }
    ensure!(
        seen.len() == STEPS * AGENTS,
        "{} slots were heard of, {} placed",
        seen.len(),
        STEPS * AGENTS
    );
    Ok(seen)
}

/// The nodes' reports so far, in order.
fn heard(agents: &Process) -> anyhow::Result<Vec<Heard>> {
    agents
        .output()
        .lines()
        .filter(|l| l.contains("new_slots"))
        .map(|l| serde_json::from_str(l).context("reading the report of the joining nodes"))
        .collect()
}

//! `cargo xtask bench raft --lane kernel61`: the instructions and system calls of a write.
//!
//! The count covers the whole guest: three servers and the clients. The logs are in memory, so a sync costs one call.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::runtime::Runtime;
use xtask::ui;

use super::{Cluster, etcd, load, netd};
use crate::Effort;
use crate::figure::Figure;
use crate::instructions::clock;

const ROUND: Duration = Duration::from_millis(500);
const METRICS: [(&str, &str); 4] = [
    ("writes1", "instructions"),
    ("writes1", "system_calls"),
    ("writes64", "instructions"),
    ("writes64", "system_calls"),
];

pub(crate) fn count(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let (runtime, disk) = (
        tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        std::env::temp_dir(),
    );
    let ours = ui::during("netd", || {
        costs(&runtime, &netd::Managers::new("raft-netd", programs, &disk, 0)?, effort)
    })?;
    let theirs = ui::during("etcd", || {
        costs(&runtime, &etcd::Members::new(programs, &disk)?, effort)
    })?;
    let figures = METRICS
        .into_iter()
        .zip(ours)
        .zip(theirs)
        .filter_map(|(((load, what), ours), theirs)| {
            Figure::of_costs(
                "raft",
                format!("{load}_{what}"),
                "etcd",
                "a write",
                &Vec::from_iter(ours.into_iter().zip(theirs)),
            )
        });
    Ok(figures.collect())
}

/// The rounds of each of [`METRICS`].
fn costs(runtime: &Runtime, cluster: &impl Cluster, effort: Effort) -> anyhow::Result<Vec<Vec<f64>>> {
    let mut all = Vec::new();
    for clients in [1, 64] {
        load(runtime, cluster, clients, ROUND)?;
        // Apart, since counting a call costs instructions.
        for counter in [clock::rate_during, system_calls] {
            let round = |_| {
                thread::scope(|scope| {
                    let counted = scope.spawn(|| counter(ROUND));
                    let (mut writes, mut loads) = (0.0, 0.0);
                    // The writes must last as long as the count.
                    while !counted.is_finished() {
                        writes += load(runtime, cluster, clients, ROUND * 5 / 4)?;
                        loads += 1.0;
                    }
                    Ok(counted.join().map_err(|_| anyhow!("the counter panicked"))?? / (writes / loads))
                })
            };
            all.push((0..effort.rounds).map(round).collect::<anyhow::Result<_>>()?);
        }
    }
    Ok(all)
}

/// Those of the whole guest in each second of `time`.
fn system_calls(time: Duration) -> anyhow::Result<f64> {
    let perf = Command::new("perf")
        .args([
            "stat",
            "-x,",
            "-a",
            "-e",
            "raw_syscalls:sys_enter",
            "--timeout",
            &time.as_millis().to_string(),
        ])
        .output()
        .context("running perf")?;
    let said = String::from_utf8_lossy(&perf.stderr);
    let column = |at: usize| said.split(',').nth(at)?.trim().parse::<f64>().ok();
    let (calls, nanoseconds) = column(0)
        .zip(column(3))
        .with_context(|| format!("perf has counted nothing: {said}"))?;
    Ok(calls / nanoseconds * 1e9)
}

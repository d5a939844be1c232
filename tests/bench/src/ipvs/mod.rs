//! `cargo xtask bench ipvs`: compares netd's IPVS mesh with other setups on the same kernel, in User-Mode Linux.
//!
//! This program reruns itself in one guest and measures all sides in turns. All have the same hops: client -> published
//! port on n1 -> VXLAN -> backend on n2.

mod bare;
mod passes;
mod program;
mod restart;
pub(super) mod swarm;
mod traced;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Host, Lab, eventually};

use super::figure::Figure;
use super::mesh::{METRICS, Side, in_turns};
use super::{Effort, direct, mesh};
use xtask::bench::Tunnel;
use xtask::ui;

/// Turns of each way in a round. Fewer than in `mesh`, because a guest takes long to start a program.
const TURNS: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    All,
    /// Only the three loads.
    Loads,
    /// Only the contenders.
    Others,
    /// The time to program the kernel.
    Programming,
    /// Kernel writes after a restart of netd.
    Restart,
}

/// Runs the benchmark on a kernel with IPVS. The baseline compares the contenders with the path without a balancer.
pub(super) fn inside(programs: &Path, effort: Effort, part: Part) -> anyhow::Result<Vec<Figure>> {
    match part {
        Part::Programming => {
            let mut figures = program::run(programs, effort)?;
            figures.extend(passes::run(programs, effort)?);
            return Ok(figures);
        }
        Part::Restart => return restart::run(programs, effort),
        Part::All | Part::Loads | Part::Others => {}
    }
    let baseline = part == Part::Others;
    let sides = ui::during("labs with the same hops", || {
        let mut sides = Vec::new();
        if !baseline {
            sides.push(("netd", netd(programs)?));
        }
        let (lab, target) = direct::lab("bench-direct", programs, Tunnel::Plain)?;
        sides.push(("direct", Side { lab, target }));
        sides.push(("ipvs", bare::side(programs)?));
        sides.push(("swarm", swarm::side(programs, Tunnel::Plain)?));
        Ok(sides)
    })?;
    let ways: Vec<_> = sides
        .iter()
        .map(|(name, side)| side.way(name))
        .collect::<Result<_, _>>()?;
    let mut figures = Vec::new();
    for (metric, load, unit) in METRICS {
        let values = ui::during(metric, || in_turns(&ways, load, unit, effort, TURNS))?;
        let of = |name: &str| {
            let at = sides.iter().position(|(n, _)| *n == name);
            at.and_then(|at| values.get(at)).cloned().unwrap_or_default()
        };
        let pairs = |own: &str, other: &str| of(own).into_iter().zip(of(other)).collect::<Vec<_>>();
        let compared = match baseline {
            true => [("ipvs", "direct"), ("swarm", "direct"), ("ipvs", "swarm")],
            false => [("netd", "direct"), ("netd", "ipvs"), ("netd", "swarm")],
        };
        for (own, other) in compared {
            let name = match own {
                "netd" => metric.to_owned(),
                _ => format!("{own}_{metric}"),
            };
            figures.extend(Figure::from_rounds("ipvs", name, other, unit, &pairs(own, other)));
        }
    }
    if part == Part::All {
        figures.extend(program::run(programs, effort)?);
        figures.extend(passes::run(programs, effort)?);
        figures.extend(restart::run(programs, effort)?);
    }
    Ok(figures)
}

/// netd's own side: a cluster whose data path is IPVS (the guest says so to its labs), with the client's address kept.
fn netd(programs: &Path) -> anyhow::Result<Side> {
    let side = mesh::netd("bench-netd", programs)?;
    answers(&side.lab, &side.target, side.lab.client()?.v4().into()).context("netd's side")?;
    Ok(side)
}

/// Verifies that traffic went through IPVS. Checks connections, which linger after their end, because the kernel's
/// counters lag by seconds.
pub(super) fn balanced(host: &Host) -> anyhow::Result<()> {
    let script = "cat /proc/net/ip_vs_conn; for n in /run/netns/* /run/netd/netns/*; do \
                  [ ! -e $n ] || nsenter --net=$n cat /proc/net/ip_vs_conn; done";
    let said = host.run(&["sh", "-c", script])?.ok()?.stdout;
    ensure!(
        said.lines().any(|line| line.starts_with("TCP")),
        "no connection of {} went through IPVS:\n{said}",
        host.name()
    );
    Ok(())
}

/// Runs lines of a shell on a host, of which each must succeed.
fn lines(host: &Host, script: &str) -> anyhow::Result<()> {
    host.run(&["sh", "-e", "-c", script])?.ok()?;
    Ok(())
}

/// Waits until a side answers, through IPVS; `seen_as` is the client as its backend must see it.
fn answers(lab: &Lab, target: &str, seen_as: std::net::IpAddr) -> anyhow::Result<()> {
    eventually("the published port to answer", Duration::from_secs(10), || {
        let tally: Tally = lab
            .client()?
            .run(&["lab-tool", "tally", "--to", target, "-n", "3", "--timeout-ms", "500"])?
            .json()?;
        ensure!(tally.ok() == 3 && tally.seen_as.keys().eq([&seen_as]), "{tally}");
        Ok(true)
    })?;
    balanced(lab.host("n1")?)
}

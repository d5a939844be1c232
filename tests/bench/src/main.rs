//! The program of `cargo xtask bench`. It measures the binaries that lie beside it. Figures are ratios to something else
//! that was measured in the same run, in turns.
//!
//! The binaries are the static programs that `cargo xtask package` packs, or with `--optimised` those of a release. For
//! `dense`, `idle` and `scale`, `NETD_BIN_DIR` may name a directory with other programs. If a contender cannot run on
//! this machine, the benchmark says so and continues.
#![allow(clippy::disallowed_methods, reason = "tooling around the daemon: it measures time")]

mod cni;
mod containers;
mod costs;
mod delivery;
mod dense;
mod direct;
mod dns;
mod faults;
mod figure;
mod flows;
mod gossip;
mod growth;
mod guest;
mod https;
mod idle;
mod instructions;
mod ipvs;
mod joins;
mod maps;
mod mesh;
mod placement;
mod policy;
mod process;
mod raft;
mod scale;
mod services;
mod socket;
mod swarm;
mod underlay;
mod unpack;
mod verbs;
mod volumes;
mod watches;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Parser;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use xtask::bench::{Args, Extra, Name};
use xtask::build::{self, Profile};
use xtask::{old_release, test_kernels, ui};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

/// An earlier netd as a contender.
struct OldRelease {
    revision: String,
    programs: PathBuf,
}

impl OldRelease {
    fn build(revision: &str, bench: Name) -> anyhow::Result<OldRelease> {
        let targets: &[&str] = match bench {
            Name::Placement => &["--example", placement::LOAD],
            _ => old_release::PROGRAMS,
        };
        Ok(OldRelease {
            revision: revision.to_owned(),
            programs: old_release::build_targets(revision, Profile::Dist, targets)?,
        })
    }
}

fn mib(octets: u64) -> f64 {
    #[allow(clippy::cast_precision_loss, reason = "the memory size is only displayed")]
    let mib = octets as f64 / f64::from(1 << 20);
    mib
}

/// How much to measure.
#[derive(Debug, Clone, Copy)]
struct Effort {
    rounds: u32,
    /// Duration of each measurement.
    seconds: f64,
    /// Less of everything.
    quick: bool,
}

impl Effort {
    /// How long to measure an idle daemon. The kernel counts CPU time in 10 ms ticks, which would dominate a shorter
    /// run.
    fn idle(self) -> std::time::Duration {
        std::time::Duration::from_secs(if self.quick { 20 } else { 30 })
    }
}

fn main() -> ExitCode {
    ui::exit_code(run(&Cli::parse().args))
}

fn run(args: &Args) -> anyhow::Result<()> {
    let old = args.extra.old_release.as_deref();
    let old = old.map(|revision| OldRelease::build(revision, args.name)).transpose()?;
    let part = match (args.baseline, args.extra.programming, args.extra.restart) {
        (true, ..) => ipvs::Part::Others,
        (_, true, _) => ipvs::Part::Programming,
        (_, _, true) => ipvs::Part::Restart,
        _ if args.extra.loads => ipvs::Part::Loads,
        _ => ipvs::Part::All,
    };
    let this = build::this()?;
    let programs = this.parent().context("this program is in no folder")?.to_owned();
    let effort = if args.quick {
        Effort {
            rounds: 2,
            seconds: 0.5,
            quick: true,
        }
    } else {
        Effort {
            rounds: 5,
            seconds: 2.0,
            quick: false,
        }
    };
    let figures = match args.name {
        Name::Mesh if args.extra.inside => {
            instructions::inside(&programs, effort, &args.extra, &args.extra.contenders)?
        }
        Name::Costs if args.extra.inside => costs::inside(&programs, effort, &args.extra)?,
        Name::Costs => costs::run(&this, &programs, args)?,
        _ if args.extra.lane.is_some() && !args.extra.inside => instructions::run(&this, args)?,
        Name::Raft if args.extra.inside => raft::count(&programs, effort)?,
        Name::Mesh => {
            let cpu = pin()?;
            eprintln!(
                "{} rounds of {} s, everything on CPU {cpu}",
                effort.rounds, effort.seconds
            );
            mesh::run(&programs, effort, args.baseline)?
        }
        Name::Ipvs if args.extra.inside => pin().and_then(|_| ipvs::inside(&programs, effort, part))?,
        Name::Ipvs => guest::rerun(&this, test_kernels::ipvs::run_program)?,
        Name::Flows => {
            pin()?;
            flows::run(&programs, effort)?
        }
        Name::Dns => pin().and_then(|_| dns::run(&programs, effort))?,
        Name::Maps => maps::run(&programs, effort)?,
        Name::Raft => raft::run(&programs, effort, old.as_ref())?,
        Name::Placement => placement::run(&programs, effort, old.as_ref())?,
        Name::Services if args.extra.create => growth::run(&programs, effort)?,
        Name::Services => {
            let mut figures = services::run(&programs, effort)?;
            figures.extend(growth::run(&programs, effort)?);
            figures
        }
        Name::Containers => containers::run(&programs, effort)?,
        Name::Swarm => swarm::run(&programs, effort)?,
        Name::Verbs => verbs::run(&programs, effort)?,
        Name::Faults => faults::run(&programs, effort, args)?,
        Name::Https => https::run(&programs, effort)?,
        Name::Policy => policy::run(&programs, effort)?,
        Name::Cni => cni::run(&programs, effort)?,
        Name::Volumes => volumes::run(&programs, effort)?,
        Name::Dense => dense::run(&programs, effort, args)?,
        Name::Idle => idle::run(&programs, effort, args.extra.poll)?,
        Name::Scale => scale::run(&programs, effort, args)?,
        Name::Socket => watches::run(&programs, effort)?,
        Name::Gossip => gossip::run(&programs, effort, &args.extra)?,
        Name::Joins => joins::run(&programs, effort, args.extra.joiners, old.as_ref())?,
    };
    if figures.is_empty() {
        bail!("nothing was measured");
    }
    if args.json {
        for figure in &figures {
            println!("{}", serde_json::to_string(figure).context("writing a figure")?);
        }
    } else {
        println!("{}", figure::table(&figures));
    }
    Ok(())
}

/// Pins this process and its hosts to one CPU. Two CPUs would hide half of a path's cost.
fn pin() -> anyhow::Result<usize> {
    let me = Pid::from_raw(0);
    let allowed = sched_getaffinity(me).context("asking which CPUs are allowed")?;
    let cpu = (0..CpuSet::count())
        .rev()
        .find(|cpu| allowed.is_set(*cpu).unwrap_or(false))
        .context("no CPU is allowed")?;
    let mut one = CpuSet::new();
    one.set(cpu).context("choosing a CPU")?;
    sched_setaffinity(me, &one).with_context(|| format!("pinning everything to CPU {cpu}"))?;
    Ok(cpu)
}

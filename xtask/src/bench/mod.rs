//! `cargo xtask bench`: figures are ratios to something else that was measured in the same run, in turns.

mod containers;
mod delivery;
mod direct;
mod dns;
mod figure;
mod flows;
mod gossip;
mod growth;
mod ipvs;
mod joins;
mod maps;
mod mesh;
mod placement;
mod process;
mod raft;
mod services;
mod socket;
mod swarm;
mod unpack;
mod watches;

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use crate::build::{self, Profile};
use crate::{old_release, packages};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Name {
    /// Connections, requests and one stream through a published port, between tasks, and to a VIP.
    Mesh,
    /// The published port over IPVS, beside Docker Swarm's rules and a bare virtual server: in User-Mode Linux.
    Ipvs,
    /// The cost of the traffic counters at 1:100, on the path of `mesh`.
    Flows,
    /// The memory of the eBPF maps; packets lost while netd is killed and the maps are replaced.
    Maps,
    /// The CPU time of a name in the kernel and in netd, beside Knot; queries lost in restarts.
    Dns,
    /// How soon all nodes know of a row and of a death; what an idle daemon costs.
    Gossip,
    /// A million tasks on 4,700 nodes, placed and committed; a node's death.
    Placement,
    /// Writes of three managers, beside etcd's; a leader's death; a long log.
    Raft,
    /// A thousand nodes that join three managers at once and keep their streams.
    Joins,
    /// How long a service's user waits, beside Docker Swarm's recorded figures.
    Services,
    /// Short requests under 500 watches of 5,000 services; 20 restarts of netd under both.
    Socket,
    /// The start of one container task beside `docker run`, and of 30 beside Docker Swarm; memory per task.
    Containers,
    /// The same `docker` commands against netd and against a real Swarm.
    Swarm,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// What to measure.
    name: Name,
    /// Two short rounds instead of five.
    #[arg(long)]
    quick: bool,
    /// One JSON object a line on standard output.
    #[arg(long)]
    json: bool,
    /// mesh: compare two copies of the direct path, to show this machine's noise. ipvs: run only the contenders.
    #[arg(long)]
    baseline: bool,
    #[command(flatten)]
    extra: Extra,
}

/// Settings of single benches.
#[derive(clap::Args)]
struct Extra {
    /// gossip: number of daemons.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u8).range(3..=60))]
    nodes: u8,
    /// gossip: how long slow nodes are watched, minutes; default 10, with --quick half a minute.
    #[arg(long)]
    minutes: Option<f64>,
    /// joins: nodes that join.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=8000))]
    joiners: u32,
    /// ipvs: measure only the time to program services into the kernel.
    #[arg(long, conflicts_with = "baseline")]
    programming: bool,
    /// ipvs: measure only the kernel writes of a restarted netd with many services.
    #[arg(long, conflicts_with_all = ["baseline", "programming"])]
    restart: bool,
    /// ipvs: measure only new connections, requests and bulk.
    #[arg(long, conflicts_with_all = ["baseline", "programming", "restart"])]
    loads: bool,
    /// ipvs: use Debian's stock kernel under emulation, which compiles BPF. User-Mode Linux interprets it.
    #[arg(long)]
    kernel61: bool,
    /// services: measure only the cost of one more service among 100 and among 4,000.
    #[arg(long)]
    create: bool,
    /// raft, joins: build this git revision, and measure it in turns with today's programs.
    #[arg(long, value_name = "REV")]
    old_release: Option<String>,
    /// ipvs: this is the guest, and the programs are in this folder.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

impl Extra {
    fn minutes_or(&self, quick: bool) -> std::time::Duration {
        let minutes = self.minutes.unwrap_or(if quick { 0.5 } else { 10.0 });
        std::time::Duration::from_secs_f64(minutes.clamp(0.1, 600.0) * 60.0)
    }
}

/// An earlier netd as a contender.
struct OldRelease {
    revision: String,
    programs: PathBuf,
}

impl OldRelease {
    fn build(revision: &str) -> anyhow::Result<OldRelease> {
        Ok(OldRelease {
            revision: revision.to_owned(),
            programs: old_release::build_revision(revision, Profile::Release)?,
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

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    packages::ensure(packages::LAB)?;
    if args.name == Name::Ipvs {
        packages::ensure(packages::IPVS)?;
    }
    let old = args.extra.old_release.as_deref();
    ensure!(
        old.is_none() || matches!(args.name, Name::Raft | Name::Joins),
        "only the benches raft and joins take --old-release"
    );
    let old = old.map(OldRelease::build).transpose()?;
    let part = match (args.baseline, args.extra.programming, args.extra.restart) {
        (true, ..) => ipvs::Part::Others,
        (_, true, _) => ipvs::Part::Programming,
        (_, _, true) => ipvs::Part::Restart,
        _ if args.extra.loads => ipvs::Part::Loads,
        _ => ipvs::Part::All,
    };
    let programs = match args.name {
        Name::Ipvs => match &args.extra.inside {
            Some(folder) => folder.clone(),
            None => ipvs::build(part)?,
        },
        Name::Joins => build::programs_and_examples(Profile::Release, build::ALL, &[joins::LOAD])?,
        Name::Placement => build::programs_and_examples(Profile::Release, build::ALL, &[joins::LOAD, placement::LOAD])?,
        Name::Maps => build::programs_and_examples(Profile::Release, build::ALL, &[maps::LOAD])?,
        _ if args.baseline => build::programs(Profile::Release, build::LAB)?,
        _ => build::programs(Profile::Release, build::ALL)?,
    };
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
        Name::Mesh => {
            let cpu = pin()?;
            eprintln!(
                "{} rounds of {} s, everything on CPU {cpu}",
                effort.rounds, effort.seconds
            );
            mesh::run(&programs, effort, args.baseline)?
        }
        Name::Ipvs if args.extra.inside.is_some() => pin().and_then(|_| ipvs::inside(&programs, effort, part))?,
        Name::Ipvs => ipvs::run(&programs, args.quick, part, args.extra.kernel61)?,
        Name::Flows => {
            pin()?;
            flows::run(&programs, effort)?
        }
        Name::Dns => pin().and_then(|_| dns::run(&programs, effort))?,
        Name::Maps => maps::run(&programs, effort)?,
        Name::Raft => raft::run(&programs, effort, old.as_ref())?,
        Name::Placement => placement::run(&programs, effort)?,
        Name::Services if args.extra.create => growth::run(&programs, effort)?,
        Name::Services => {
            let mut figures = services::run(&programs, effort)?;
            figures.extend(growth::run(&programs, effort)?);
            figures
        }
        Name::Containers => containers::run(&programs, effort)?,
        Name::Swarm => swarm::run(&programs, effort)?,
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

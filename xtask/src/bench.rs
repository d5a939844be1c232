//! `cargo xtask bench`: builds what a benchmark needs, then starts the program of `tests/bench` with the same flags.

use std::process::Command;

use anyhow::ensure;
use clap::ValueEnum;

use crate::arch::Arch;
use crate::build;
use crate::packages;
use crate::process;
use crate::shipped;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Name {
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
    /// Each verb of netctl and of `docker` beside a real Swarm, at a usual size and at ten times that.
    Verbs,
    /// How long requests fail after a node does: at a published port, a VIP and a name, and beside a real Swarm.
    Faults,
    /// ADD and DEL of netd-cni, beside the plug-ins bridge and host-local.
    Cni,
    /// The move of a large volume and of many small files, beside tar through a pipe.
    Volumes,
    /// Requests a second through `netd-proxy`, beside the same Caddy configured by hand.
    Https,
    /// How soon a new rule of policy holds on three nodes.
    Policy,
    /// The CPU time of a node with 100 and 1,000 quiet tasks, and of Traefik's poll of 2,000 services.
    Idle,
    /// The CPU time of a new task beside 50 and beside 1,000 others; a reboot with 500.
    Dense,
    /// A real worker on each data path among 4,700 simulated nodes with 100,000 endpoints.
    Scale,
    /// The instructions of both data paths and the size of their idle maps. Fails if one differs from its record by 2 %.
    Costs,
}

#[derive(Clone, Copy, ValueEnum)]
pub enum Lane {
    /// Debian's stock Linux 6.1, emulated. It has IPVS and WireGuard, and compiles BPF.
    Kernel61,
}

/// A path to a backend on another node.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Contender {
    /// netd on IPVS.
    Ipvs,
    /// netd on eBPF.
    Ebpf,
    /// Docker Swarm's rules.
    Swarm,
    /// A VXLAN made by hand, without a balancer.
    Direct,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tunnel {
    /// VXLAN.
    Plain,
    /// VXLAN inside the kernel's WireGuard.
    Encrypted,
}

/// How the bench `dense` divides a node's tasks among services.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Layout {
    /// Services of 50 tasks.
    Fifty,
    /// Services of five tasks.
    Small,
    /// One service, which also has the measured tasks.
    One,
}

#[derive(clap::Args)]
pub struct Args {
    /// What to measure.
    pub name: Name,
    /// Two short rounds instead of five.
    #[arg(long)]
    pub quick: bool,
    /// One JSON object a line on standard output.
    #[arg(long)]
    pub json: bool,
    /// mesh: compare two copies of the direct path, to show this machine's noise. ipvs: run only the contenders.
    #[arg(long)]
    pub baseline: bool,
    /// Measure the programs of a release, whose build takes nearly twice as long.
    #[arg(long)]
    pub optimised: bool,
    #[command(flatten)]
    pub extra: Extra,
    #[command(flatten)]
    pub scale: Scale,
}

/// The cluster of the bench `scale`.
#[derive(clap::Args)]
pub struct Scale {
    /// scale: simulated nodes.
    #[arg(long, default_value_t = 4700, value_parser = clap::value_parser!(u32).range(1..=8000))]
    pub simulated: u32,
    /// scale: tasks of all services together.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(100..=2_000_000))]
    pub endpoints: u32,
    /// scale: services.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub services: u32,
    /// scale: real managers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub managers: u8,
    /// dense, faults, scale: a real node for each of these, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "ebpf,ipvs", value_parser = ["ebpf", "ipvs"])]
    pub datapaths: Vec<String>,
}

/// Settings of single benches.
#[derive(clap::Args)]
pub struct Extra {
    /// gossip, faults: number of daemons.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u8).range(3..=60))]
    pub nodes: u8,
    /// gossip: how long slow nodes are watched, minutes; default 10, with --quick half a minute.
    #[arg(long)]
    pub minutes: Option<f64>,
    /// joins: nodes that join.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(10..=8000))]
    pub joiners: u32,
    /// ipvs: measure only the time to program services into the kernel.
    #[arg(long, conflicts_with = "baseline")]
    pub programming: bool,
    /// ipvs: measure only the kernel writes of a restarted netd with many services.
    #[arg(long, conflicts_with_all = ["baseline", "programming"])]
    pub restart: bool,
    /// ipvs: measure only new connections, requests and bulk.
    #[arg(long, conflicts_with_all = ["baseline", "programming", "restart"])]
    pub loads: bool,
    /// mesh, raft, dense, scale: count instructions on another kernel. Give scale a small cluster.
    #[arg(long, conflicts_with = "baseline")]
    pub lane: Option<Lane>,
    /// mesh --lane: the paths to measure.
    #[arg(
        long,
        requires = "lane",
        value_delimiter = ',',
        default_value = "ipvs,ebpf,swarm,direct"
    )]
    pub contenders: Vec<Contender>,
    /// mesh --lane: the tunnels to measure them in.
    #[arg(long, requires = "lane", value_delimiter = ',', default_value = "plain,encrypted")]
    pub tunnels: Vec<Tunnel>,
    /// mesh --lane: also print the instructions of each kernel function under these loads.
    #[arg(long, requires = "lane", value_delimiter = ',', value_parser = ["short", "requests", "bulk"])]
    pub profile: Vec<String>,
    /// mesh --lane: afterwards enforce policy at the server with so many rules, and compare with no policy.
    #[arg(long, requires = "lane", value_delimiter = ',', value_name = "COUNT")]
    pub rules: Vec<u16>,
    /// dense: a full node for each of these, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "fifty,small,one")]
    pub layouts: Vec<Layout>,
    /// services: measure only the cost of one more service among 100 and among 4,000.
    #[arg(long)]
    pub create: bool,
    /// faults: leave out the comparison with Swarm.
    #[arg(long)]
    pub failover: bool,
    /// idle: measure only the 2,000 services and Traefik's poll.
    #[arg(long)]
    pub poll: bool,
    /// raft, joins, placement: build this git revision, and measure it in turns with today's programs.
    #[arg(long, value_name = "REV")]
    pub old_release: Option<String>,
    /// costs: store the new figures in tests/costs.json, instead of comparing them.
    #[arg(long)]
    pub record: bool,
    /// ipvs, --lane: this is the guest.
    #[arg(long, hide = true)]
    pub inside: bool,
}

impl Extra {
    pub fn minutes_or(&self, quick: bool) -> std::time::Duration {
        let minutes = self.minutes.unwrap_or(if quick { 0.5 } else { 10.0 });
        std::time::Duration::from_secs_f64(minutes.clamp(0.1, 600.0) * 60.0)
    }
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        args.extra.old_release.is_none() || matches!(args.name, Name::Raft | Name::Joins | Name::Placement),
        "only the benches raft, joins and placement take --old-release"
    );
    ensure!(
        args.name == Name::Costs || !args.extra.record,
        "only the bench costs takes --record"
    );
    ensure!(
        args.name != Name::Costs || !args.optimised,
        "the recorded costs include the load generator of the profile dist; leave out --optimised"
    );
    ensure!(
        args.extra.lane.is_none() || matches!(args.name, Name::Mesh | Name::Raft | Name::Dense | Name::Scale),
        "only the benches mesh, raft, dense and scale take --lane"
    );
    packages::ensure(packages::LAB)?;
    if matches!(args.name, Name::Ipvs | Name::Scale | Name::Faults) {
        packages::ensure(packages::IPVS)?;
    }
    if args.name == Name::Scale {
        packages::ensure(packages::MAPS)?;
    }
    if args.name == Name::Faults {
        packages::ensure(packages::STORIES)?;
    }
    if args.name == Name::Volumes {
        packages::ensure(packages::PIPE)?;
    }
    if args.name == Name::Https {
        packages::ensure(packages::HTTPS)?;
        crate::tools::ensure(lab::Tool::Caddy)?;
    }
    let (programs, examples) = needs(args);
    let tools: &[&str] = if args.name == Name::Scale {
        &["bench", "crowd"]
    } else {
        &["bench"]
    };

    // The benchmark measures the programs of the packages, and finds them beside itself. Its own tools are part of the
    // same build, so that they reuse the libraries which `cargo xtask package` has compiled.
    let programs = [programs, build::LAB, tools].concat();
    let profile = shipped::choose_profile(args.optimised);
    let folder = shipped::programs_and_examples(&programs, examples, Arch::of_this_machine()?, profile)?;

    // The first two words are this program and the verb.
    let flags = std::env::args_os().skip(2);
    Err(process::exec(Command::new(folder.join("bench")).args(flags)))
}

/// The programs and the examples that a benchmark runs.
fn needs(args: &Args) -> (&'static [&'static str], &'static [&'static str]) {
    match args.name {
        Name::Joins => (build::WITHOUT_DOCKER, &["joiners"]),
        Name::Placement => (build::WITHOUT_DOCKER, &["joiners", "placement"]),
        Name::Maps => (build::WITHOUT_DOCKER, &["passes"]),
        Name::Cni => (&["netd", "netctl", "netd-run", "netd-cni"], &[]),
        Name::Mesh | Name::Ipvs if args.baseline => (build::LAB, &[]),
        Name::Ipvs if !args.extra.loads && !args.extra.restart => (build::WITHOUT_DOCKER, &["ipvs_load", "passes"]),
        Name::Containers | Name::Swarm | Name::Verbs | Name::Faults | Name::Idle | Name::Https => (build::ALL, &[]),
        _ => (build::WITHOUT_DOCKER, &[]),
    }
}

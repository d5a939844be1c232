//! `cargo xtask demo`: installs and builds what the demo runs, then starts the program of `tests/demo`.

pub mod down;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{bail, ensure};

use crate::build::{self, Profile};
use crate::packages;
use crate::process;
use crate::test_kernels::{Lane, ipvs};

#[derive(clap::Args)]
pub struct Args {
    /// Leave the lab up and say how to enter it.
    #[arg(long)]
    keep: bool,
    /// End a lab that --keep left: the one of this name, the only one, or all.
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["keep", "strace"])]
    down: Option<String>,
    /// Record every program that netd executes (there must be none).
    #[arg(long)]
    strace: bool,
    /// Unoptimised programs, which the tests use too. The default, except with --lane.
    #[arg(long)]
    debug: bool,
    /// Optimised programs. Their build takes longer.
    #[arg(long, conflicts_with = "debug")]
    release: bool,
    /// On another kernel than this machine's: `ipvs`, in User-Mode Linux.
    #[arg(long, value_enum, conflicts_with_all = ["keep", "down"])]
    lane: Option<Lane>,
}

/// How long the demo may take in a guest, whose system calls are slow.
const IN_GUEST: Duration = Duration::from_secs(20 * 60);

pub fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(name) = args.down.as_deref() {
        return down::end(Some(name).filter(|n| !n.is_empty()));
    }
    let mut tools = packages::DEMO.to_vec();
    let mut flags = Vec::new();
    if args.strace {
        tools.push(packages::STRACE);
        flags.push("--strace");
    }
    if args.keep {
        flags.push("--keep");
    }
    match args.lane {
        Some(Lane::Ipvs) => tools.extend(packages::IPVS),
        Some(_) => bail!("the demo runs on a machine that works as one; try: --lane ipvs"),
        None => ensure!(
            nix::unistd::geteuid().is_root(),
            "the demo makes network namespaces and needs root; try: sudo -E env PATH=\"$PATH\" cargo xtask demo"
        ),
    }
    packages::ensure(&tools)?;
    // A guest has one slow CPU.
    let optimised = args.release || (args.lane.is_some() && !args.debug);
    let profile = if optimised { Profile::Release } else { Profile::Debug };
    let demo = build::programs(profile, &[build::WITHOUT_DOCKER, &["demo"]].concat())?.join("demo");
    if args.lane.is_some() {
        return in_guest(&demo, &flags);
    }
    Err(process::exec(Command::new(demo).args(flags)))
}

fn in_guest(demo: &Path, flags: &[&str]) -> anyhow::Result<()> {
    match ipvs::run_program(demo, flags, IN_GUEST, &mut |line| println!("{line}"))? {
        0 => Ok(()),
        status => bail!("the demo ended with {status} in the guest; see the output above"),
    }
}

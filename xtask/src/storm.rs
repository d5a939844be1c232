//! `cargo xtask storm`: runs the story `docker_storm` for a given time and seed.

use std::process::Command;

use anyhow::ensure;
use lab::Engine;

use crate::build::{self, Profile};
use crate::{engines, packages, process, suite};

#[derive(clap::Args)]
pub struct Args {
    /// How long the faults last. Each minute has every short kind, and adds one lasting fault.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=600))]
    minutes: u16,
    /// Fixes the schedule of faults and changes.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run the debug programs, as `cargo xtask test --long` does. Default: release programs.
    #[arg(long)]
    debug: bool,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the storm makes network namespaces and needs root\ntry: sudo -E env PATH=\"$PATH\" cargo xtask storm"
    );
    packages::ensure(packages::STORIES)?;
    engines::ensure(&Engine::ALL)?;
    let story = suite::named("docker_storm", &suite::stories_alone()?)?;
    let profile = if args.debug { Profile::Debug } else { Profile::Release };
    let programs = build::programs(profile, &[build::WITHOUT_DOCKER, &["netd-runc"]].concat())?;
    Err(process::exec(
        Command::new(&story.program)
            .args(["--nocapture", "--quiet", "--exact"])
            .args(story.tests.iter().map(|test| &test.name))
            .env("NETD_BIN_DIR", programs)
            .env("NETD_STORM_MINUTES", args.minutes.to_string())
            .env("NETD_STORM_SEED", args.seed.to_string()),
    ))
}

//! `cargo xtask sim`: the cores of a cluster under a seeded network, disks and clock.

use std::path::PathBuf;
use std::process::Command;

use clap::ValueEnum;

use crate::build::{self, Profile};
use crate::process;

#[derive(clap::Args)]
pub struct Args {
    /// Seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Stop after so many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this seed and print its events.
    #[arg(long)]
    seed: Option<u64>,
    /// Run a script that a failing run printed, and print its events.
    #[arg(long)]
    replay: Option<PathBuf>,
    /// Plant faults in the cores, one after the other, and show that each is found.
    #[arg(long)]
    mutants: bool,
    /// Run the same checks as `cargo xtask test`.
    #[arg(long, value_name = "RUN", value_enum, exclusive = true, num_args = 0..=1, default_missing_value = "all")]
    check: Option<Check>,
}

/// All seeds of a check are fixed, so that it fails only for a change in the code.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Check {
    /// The first seeds, as in the short run.
    Short,
    /// Every planted fault, and more seeds, as in the long run.
    Long,
    /// Both.
    All,
}

const SHORT_SEEDS: &str = "100";
/// They follow the short run's.
const LONG_SEEDS: &str = "2200";
/// Each planted fault must be found within so many seeds.
const MUTANTS_SEEDS: &str = "2000";

pub fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(which) = args.check {
        return check(which);
    }
    let mut command = simulator(args.mutants)?;
    if args.mutants {
        command.args(["--mutants", "--seeds", &args.seeds.to_string()]);
    } else if let Some(seed) = args.seed {
        command.args(["--seed", &seed.to_string()]);
    } else if let Some(file) = &args.replay {
        command.arg("--replay").arg(file);
    } else {
        command.args(["--seeds", &args.seeds.to_string(), "--from", &args.from.to_string()]);
        if let Some(minutes) = args.minutes {
            command.args(["--minutes", &minutes.to_string()]);
        }
    }
    process::succeed(&mut command)
}

/// Runs [`check`] in a separate low-priority process.
pub(crate) fn check_beside(which: Check) -> anyhow::Result<()> {
    let mut nice = process::at_low_priority(build::this()?);
    nice.args(["sim", "--check"]);
    nice.args(which.to_possible_value().as_ref().map(|value| value.get_name()));
    process::succeed(&mut nice)
}

pub(crate) fn check(which: Check) -> anyhow::Result<()> {
    if which != Check::Long {
        // The tests have built it already. For so few seeds an optimised build costs more than it saves.
        let unoptimised = build::programs(Profile::Debug, &["sim"])?.join("sim");
        process::succeed(Command::new(unoptimised).args(["--seeds", SHORT_SEEDS]))?;
    }
    if which != Check::Short {
        // One build serves all three: a fault that is compiled in does nothing until it is planted.
        process::succeed(simulator(true)?.args(["--mutants", "--seeds", MUTANTS_SEEDS]))?;
        process::succeed(cargo("test", true).args(["--test", "mutants"]))?;
        process::succeed(simulator(true)?.args(["--from", SHORT_SEEDS, "--seeds", LONG_SEEDS]))?;
    }
    Ok(())
}

/// The simulator, built; with faults that can be planted or without.
fn simulator(mutants: bool) -> anyhow::Result<Command> {
    process::succeed(&mut cargo("build", mutants))?;
    let mut command = Command::new(Profile::Release.output()?.join("sim"));
    command.current_dir(build::root());
    Ok(command)
}

fn cargo(verb: &str, mutants: bool) -> Command {
    let mut cargo = build::cargo();
    cargo.args([verb, "--locked", "--release", "--package", "sim"]);
    cargo.args(mutants.then_some("--features=mutants"));
    cargo
}

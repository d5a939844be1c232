//! Runs the fuzz targets: `cargo xtask fuzz`.
#![allow(
    clippy::disallowed_methods,
    reason = "tooling outside the deterministic core: it seeds from the clock"
)]

use std::{
    path::PathBuf,
    process::ExitCode,
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail};
use clap::Parser;
use fuzz::{FuzzTarget, drive};

#[derive(Parser)]
#[command(name = "fuzz", about = "Feeds mutated inputs to every fuzz target of netd")]
struct Cli {
    /// Total run time in seconds.
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    /// Run only this target; --list shows all.
    #[arg(long, alias = "door")]
    target: Option<String>,
    /// The same seed gives the same inputs. Default: a new seed for each run.
    #[arg(long)]
    seed: Option<u64>,
    /// Run the target once on this file.
    #[arg(long, requires = "target")]
    replay: Option<PathBuf>,
    /// List the targets.
    #[arg(long)]
    list: bool,
    /// Write the target's examples and saved failures to this directory, as a corpus for libFuzzer.
    #[arg(long, requires = "target")]
    write_seeds: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> anyhow::Result<()> {
    let targets: Vec<FuzzTarget> = fuzz::all()
        .into_iter()
        .filter(|t| cli.target.as_deref().is_none_or(|n| n == t.name))
        .collect();
    if targets.is_empty() {
        bail!("there is no such target; try: --list");
    }
    if cli.list {
        targets.iter().for_each(|t| println!("{}", t.name));
        return Ok(());
    }
    if let (Some(file), [target]) = (&cli.replay, targets.as_slice()) {
        let input = std::fs::read(file).with_context(|| format!("reading {}", file.display()))?;
        return match drive::once(target, &input) {
            Some(what) => bail!("{}: {what}", target.name),
            None => {
                println!("{}: accepted or refused the input without a fault", target.name);
                Ok(())
            }
        };
    }
    if let (Some(dir), [target]) = (&cli.write_seeds, targets.as_slice()) {
        let found = fuzz::found(target)?.into_iter().map(|(_, input)| input);
        for (i, input) in (target.seeds)().into_iter().chain(found).enumerate() {
            let path = dir.join(format!("example-{i}"));
            std::fs::write(&path, input).with_context(|| format!("writing {}", path.display()))?;
        }
        return Ok(());
    }
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let seed = cli.seed.unwrap_or(now.as_secs());
    println!("seed {seed}");
    let each = Duration::from_secs_f64(cli.seconds / targets.len() as f64);
    let mut faults = 0;
    for target in &targets {
        for (name, input) in fuzz::found(target)? {
            if let Some(what) = drive::once(target, &input) {
                faults += 1;
                eprintln!("{}: found/{}/{name}: {what}", target.name, target.name);
            }
        }
        let (tried, fault) = drive::drive(target, seed, each);
        println!("{:24} {tried} inputs", target.name);
        if let Some(fault) = fault {
            faults += 1;
            let kept = fuzz::keep(target, &fault.input)?;
            eprintln!("{}: {}\n  kept in {}", target.name, fault.what, kept.display());
        }
    }
    if faults > 0 {
        bail!("{faults} faults; see the output above");
    }
    Ok(())
}

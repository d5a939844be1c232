//! `cargo xtask fuzz`: runs the fuzz targets of `tests/fuzz`.

use std::{path::PathBuf, process::Command};

use anyhow::{Context, bail};

use crate::build::{self, Profile};
use crate::process;

/// Compiler flags for libFuzzer's edge and comparison coverage. All work on stable. Only the address sanitizer would
/// need nightly, and the targets reach no unsafe code.
const COVERAGE: &str = "--cfg fuzzing -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
-Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1 -Cdebug-assertions -Coverflow-checks";

#[derive(clap::Args)]
pub struct Args {
    /// Total run time in seconds.
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    /// Run only this target.
    #[arg(long, alias = "door")]
    target: Option<String>,
    /// The same seed makes the same inputs.
    #[arg(long, conflicts_with = "guided")]
    seed: Option<u64>,
    /// Run the target once on this file.
    #[arg(long, requires = "target", conflicts_with = "guided")]
    replay: Option<PathBuf>,
    /// List the targets.
    #[arg(long)]
    list: bool,
    /// Use libFuzzer with coverage guidance. Its first build takes minutes.
    #[arg(long)]
    guided: bool,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    if args.guided {
        return guided(args);
    }
    let dir = build::programs(Profile::Debug, &["fuzz"])?;
    let mut command = Command::new(dir.join("fuzz"));
    command.args(["--seconds", &args.seconds.to_string()]);
    if let Some(target) = &args.target {
        command.args(["--target", target]);
    }
    if let Some(seed) = args.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    if let Some(file) = &args.replay {
        command.arg("--replay").arg(file);
    }
    if args.list {
        command.arg("--list");
    }
    process::succeed(&mut command)
}

/// libFuzzer's corpus and findings go to `fuzz/<name>` in cargo's target directory.
fn guided(args: &Args) -> anyhow::Result<()> {
    let folder = build::target_dir()?.join("fuzz");
    // An uninstrumented build lists the targets and writes the examples. Instrumented code links only with libFuzzer.
    let plain = build::programs(Profile::Debug, &["fuzz"])?.join("fuzz");
    let build = [
        "build",
        "--locked",
        "--release",
        "-p",
        "fuzz",
        "--features",
        "guided",
        "--bin",
        "guided",
    ];
    let mut cargo = build::cargo();
    // An explicit `--target` keeps the coverage flags out of build scripts and macros.
    let host = &crate::arch::Arch::of_this_machine()?.rust_target();
    cargo
        .args(build)
        .args(["--target", host])
        .arg("--target-dir")
        .arg(&folder);
    process::succeed(cargo.env("RUSTFLAGS", COVERAGE))?;
    let programs = folder.join(host).join("release");
    let targets: Vec<String> = match &args.target {
        Some(target) => vec![target.clone()],
        None => {
            let listed = Command::new(&plain)
                .arg("--list")
                .output()
                .context("listing the targets")?;
            String::from_utf8_lossy(&listed.stdout)
                .lines()
                .map(str::to_owned)
                .collect()
        }
    };
    let each = (args.seconds / targets.len() as f64).ceil().max(1.0);
    let mut broken = Vec::new();
    for target in targets {
        let dir = folder.join(&target);
        std::fs::create_dir_all(dir.join("corpus")).with_context(|| format!("making {}", dir.display()))?;
        let seeded = Command::new(&plain)
            .args(["--target", &target, "--write-seeds"])
            .arg(dir.join("corpus"))
            .status()
            .context("writing the examples")?;
        let mut fuzzer = Command::new(programs.join("guided"));
        fuzzer.env("NETD_FUZZ_TARGET", &target).current_dir(&dir).arg("corpus");
        fuzzer.args([
            &format!("-max_total_time={each}"),
            "-timeout=5",
            "-rss_limit_mb=1024",
            "-print_final_stats=1",
        ]);
        println!("== {target}, {each} s");
        if !seeded.success() || process::succeed(&mut fuzzer).is_err() {
            broken.push(target);
        }
    }
    if !broken.is_empty() {
        bail!(
            "{}: what was found is in {}/TARGET",
            broken.join(", "),
            folder.display()
        );
    }
    Ok(())
}

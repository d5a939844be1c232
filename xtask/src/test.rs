//! `cargo xtask test`: runs the unit tests, simulation, end-to-end stories and kernel lanes.

use std::time::Instant;

use anyhow::{bail, ensure};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use lab::Engine;

use crate::build;
use crate::engines;
use crate::old_release;
use crate::packages;
use crate::stories;
use crate::test_docker;
use crate::test_kernels::ipvs::Selection;
use crate::test_kernels::{
    self,
    Lane::{Ipvs, Kernel61, Kernel510},
};
use crate::test_long;
use crate::test_programs::{self, Sums, TestProgram};
use crate::ui::table;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Kernel(test_kernels::Lane),
    Docker,
    Operations,
    Packets,
}

impl ValueEnum for Lane {
    fn value_variants<'a>() -> &'a [Lane] {
        &[
            Lane::Kernel(Kernel61),
            Lane::Kernel(Kernel510),
            Lane::Kernel(Ipvs),
            Lane::Docker,
            Lane::Operations,
            Lane::Packets,
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Lane::Kernel(kernel) => kernel.to_possible_value(),
            Lane::Docker => Some(PossibleValue::new("docker").help("All stories with containers, on Docker 20 and 28")),
            Lane::Operations => {
                Some(PossibleValue::new("operations").help("Packages, doctor, trace, metrics and the page"))
            }
            Lane::Packets => {
                Some(PossibleValue::new("packets").help("Every walk of a packet, uncommon packets, floods"))
            }
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only the end-to-end tests.
    #[arg(long, conflicts_with = "unit")]
    e2e: bool,
    /// Only unit and property tests (some of them need root too) and the simulation.
    #[arg(long)]
    unit: bool,
    /// Run a lane's tests instead: on another kernel, with Docker, or long ones.
    #[arg(long, value_enum)]
    lane: Option<Lane>,
    /// Lane ipvs: guests at once; default: as many as there are CPUs.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=64))]
    guests: Option<u8>,
    /// Build this git revision and run only the story `two_releases`, with its programs beside today's. Also in the lane ipvs.
    #[arg(long, value_name = "REV", conflicts_with_all = ["unit", "guests"])]
    old_release: Option<String>,
    /// Run only tests with this in their name, or in that of their program or story.
    filter: Option<String>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if let (Some(revision), Some(lane)) = (&args.old_release, args.lane) {
        ensure!(
            lane == Lane::Kernel(Ipvs),
            "--old-release works with --lane ipvs, or without a lane"
        );
        packages::ensure(packages::ALL)?;
        return old_release::test_with_ipvs(revision, args.filter.as_deref());
    }
    if let Some(Lane::Kernel(lane)) = args.lane {
        let what = Selection {
            unit: !args.e2e,
            short: false,
            e2e: args.e2e,
        };
        return test_kernels::run(lane, what, args.filter.as_deref(), args.guests.map(usize::from));
    }
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "the tests make network namespaces and need root; without it most of them would prove nothing\n\
             try: sudo -E env PATH=\"$PATH\" cargo xtask test"
        );
    }
    packages::ensure(packages::ALL)?;
    if let Some(revision) = &args.old_release {
        return old_release::test(revision, args.filter.as_deref());
    }
    let start = Instant::now();
    let filter = args.filter.as_deref();
    let (mut parts, mut broken) = (Vec::new(), Vec::new());
    let lane_passed = match args.lane {
        Some(Lane::Docker) => Some(test_docker::run(filter, &mut parts)?),
        Some(Lane::Operations) => Some(test_long::OPERATIONS.run(filter, &mut parts)?),
        Some(Lane::Packets) => Some(test_long::PACKETS.run(filter, &mut parts)?),
        Some(Lane::Kernel(_)) | None => None,
    };
    if let Some(passed) = lane_passed {
        broken.extend((!passed).then_some("the lane"));
        return summarize(&parts, &broken, start);
    }
    let (tests, programs) = (test_programs::everything()?, build::target_dir()?.join("debug"));
    let (stories, units): (Vec<_>, Vec<_>) = TestProgram::chosen(tests, filter)?
        .into_iter()
        .partition(|t| t.folder.ends_with("tests"));
    if !args.unit && stories.iter().any(TestProgram::needs_docker) {
        // The registry comes with 20, and the default client with 28.
        engines::ensure(&Engine::ALL)?;
    }
    lab::sweep();
    for unit in units.iter().filter(|_| !args.e2e) {
        println!("... {}", unit.title());
        let (well, sums) = unit.run(filter, &[], &programs, &mut |line| println!("{line}"))?;
        parts.extend(sums);
        if !well && !broken.contains(&"unit and property tests") {
            broken.push("unit and property tests");
        }
    }
    if !args.e2e && filter.is_none() && !test_programs::examples()? {
        broken.push("examples in docs");
    }
    let simulate = !args.e2e && filter.is_none();
    // Stories mostly wait, so the simulation uses the idle CPU time.
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let simulation = simulate.then(|| scope.spawn(crate::sim::check_beside));
        if !args.unit {
            let status = stories::run(stories, filter, &programs, &mut parts)?;
            broken.extend((!status).then_some("end-to-end tests"));
        }
        match simulation.map(std::thread::ScopedJoinHandle::join) {
            None | Some(Ok(Ok(()))) => {}
            Some(Ok(Err(e))) => {
                eprintln!("{e:#}");
                broken.push("the simulation");
            }
            Some(Err(_)) => broken.push("the simulation"),
        }
        Ok(())
    })?;
    let whole = !args.e2e && !args.unit && filter.is_none();
    if whole && cfg!(not(target_arch = "x86_64")) {
        println!("the lane with IPVS is left out: User-Mode Linux is for x86-64 alone");
    } else if whole {
        let short = Selection {
            unit: true,
            short: true,
            e2e: false,
        };
        if let Err(e) = test_kernels::run(Ipvs, short, None, args.guests.map(usize::from)) {
            eprintln!("{e:#}");
            broken.push("the lane with IPVS");
        }
    }
    lab::sweep();
    summarize(&parts, &broken, start)
}

/// Prints the totals. Fails if a part is `broken` or no test ran.
fn summarize(parts: &[Sums], broken: &[&str], start: Instant) -> anyhow::Result<()> {
    let mut rows = vec![["tests", "passed", "failed", "ignored"].map(str::to_owned).to_vec()];
    for part in parts.iter().filter(|p| p.passed + p.failed > 0) {
        rows.push(vec![
            part.name.clone(),
            part.passed.to_string(),
            part.failed.to_string(),
            part.ignored.to_string(),
        ]);
    }
    let sum = |f: fn(&Sums) -> u64| parts.iter().map(f).sum::<u64>();
    let (passed, failed) = (sum(|p| p.passed), sum(|p| p.failed));
    rows.push(vec![
        "all".to_owned(),
        passed.to_string(),
        failed.to_string(),
        sum(|p| p.ignored).to_string(),
    ]);
    println!("\n{}", table(&rows));
    println!("{passed} passed, {failed} failed in {} s", start.elapsed().as_secs());
    if !broken.is_empty() {
        bail!("{} failed; see the output above", broken.join(" and "));
    }
    if passed == 0 {
        bail!("no test was run; try: cargo xtask test, without a filter");
    }
    Ok(())
}

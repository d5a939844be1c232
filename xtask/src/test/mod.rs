//! `cargo xtask test`: the short run, the long run, and the lanes.

mod arm64;
mod distributions;
mod further;
mod host;
mod lanes;
mod report;
mod schedule;
mod stories;

use std::sync::{Mutex, PoisonError};

use anyhow::ensure;
use clap::ValueEnum;
use clap::builder::PossibleValue;
use lab::Engine;

use crate::build::{self, Profile};
use crate::suite::{self, Suite, Sums};
use crate::test_kernels::Lane::{Ipvs, Kernel61, Kernel510, Newest};
use crate::test_kernels::{self, DEFAULT_DATAPATH, Part};
use crate::{engines, old_release, packages, sim};
use report::Report;

/// Debian has User-Mode Linux and the stock kernel's package for this architecture alone.
const HAS_GUESTS: bool = cfg!(target_arch = "x86_64");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Kernel(test_kernels::Lane),
    Arm64,
    Distributions,
    Docker,
    Host,
    Operations,
    Packets,
}

impl ValueEnum for Lane {
    fn value_variants<'a>() -> &'a [Lane] {
        &[
            Lane::Kernel(Kernel61),
            Lane::Kernel(Kernel510),
            Lane::Kernel(Newest),
            Lane::Kernel(Ipvs),
            Lane::Arm64,
            Lane::Distributions,
            Lane::Docker,
            Lane::Host,
            Lane::Operations,
            Lane::Packets,
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Lane::Kernel(kernel) => kernel.to_possible_value(),
            Lane::Arm64 => Some(
                PossibleValue::new("arm64").help("The package for arm64 in a guest, beside a node of this machine"),
            ),
            Lane::Distributions => Some(
                PossibleValue::new("distributions")
                    .help("A cluster on kernels without the modules that other systems lack"),
            ),
            Lane::Docker => Some(PossibleValue::new("docker").help("All stories with containers, on Docker 20 and 28")),
            Lane::Host => {
                Some(PossibleValue::new("host").help("The .deb on two emulated hosts with systemd and Docker"))
            }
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
pub struct Args {
    /// The tests that the short run leaves out: other stories, planted faults, IPVS, a cluster on Linux 6.1.
    #[arg(long, conflicts_with_all = ["e2e", "unit", "lane", "old_release", "filter"])]
    long: bool,
    /// What guards a landing in addition to the short run: most other stories, the model's table, and IPVS on Linux 6.1.
    #[arg(long, conflicts_with_all = ["long", "e2e", "unit", "lane", "old_release", "filter"])]
    further: bool,
    /// Only the stories, of both runs.
    #[arg(long, conflicts_with = "unit")]
    e2e: bool,
    /// Only unit and property tests (some of them need root too) and the simulation, of both runs.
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
    /// Write the stories' elapsed and CPU seconds to tests/stories/seconds.txt, which decides their order.
    #[arg(long, conflicts_with_all = ["unit", "lane", "old_release"])]
    record: bool,
    /// Run only tests with this in their name, or in that of their program or story. Stories come first.
    filter: Option<String>,
}

impl Args {
    fn guests(&self) -> Option<usize> {
        self.guests.map(usize::from)
    }
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let filter = args.filter.as_deref();
    if let (Some(revision), Some(lane)) = (&args.old_release, args.lane) {
        ensure!(
            lane == Lane::Kernel(Ipvs),
            "--old-release works with --lane ipvs, or without a lane"
        );
        packages::ensure(packages::STORIES)?;
        return old_release::test_with_ipvs(revision, filter);
    }
    if let Some(Lane::Kernel(lane)) = args.lane {
        let part = if args.e2e { Part::Stories } else { Part::Unit };
        return test_kernels::run(lane, part, filter, args.guests());
    }
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the tests make network namespaces and need root; without it most of them would prove nothing\n\
         try: sudo -E env PATH=\"$PATH\" cargo xtask test"
    );
    if let Some(revision) = &args.old_release {
        packages::ensure(packages::STORIES)?;
        return old_release::test(revision, filter);
    }
    let report = Report::new();
    lab::sweep();
    match args.lane {
        Some(Lane::Arm64) => arm64::run(filter, &report)?,
        Some(Lane::Distributions) => distributions::run(filter, &report)?,
        Some(Lane::Docker) => lanes::docker(filter, &report)?,
        Some(Lane::Host) => host::run(filter, &report)?,
        Some(Lane::Operations) => lanes::OPERATIONS.run(filter, &report)?,
        Some(Lane::Packets) => lanes::PACKETS.run(filter, &report)?,
        _ if args.long => long_run(args, &report)?,
        _ if args.further => further::run(args, &report)?,
        _ if args.e2e || args.unit || filter.is_some() => selected_run(args, &report)?,
        _ => short_run(args, &report)?,
    }
    lab::sweep();
    report.finish()
}

fn short_run(args: &Args, report: &Report) -> anyhow::Result<()> {
    let install = || {
        packages::ensure(packages::STORIES)?;
        // The registry comes with 20, and the default client with 28.
        engines::ensure(&Engine::ALL)
    };
    let stories = build_while_installing(install, report)?;
    let mut main = stories.clone();
    main.retain(schedule::is_main);
    // Stories mostly wait, and so do many unit tests. Work of low priority uses the idle CPU time.
    let mut units = beside(
        || report.check("main stories", || run_stories(&main, &stories, args, report)),
        || report.prepare("build of the unit tests", suite::everything_at_low_priority),
    )?;
    units.retain(|suite| !suite.is_story);
    beside(
        || {
            report.check("simulator, fixed seeds", || sim::check_beside(sim::Check::Short));
            report.check("examples in docs", suite::doc_tests);
        },
        || report.check("unit and property tests", || run_suites(&units, &[], report)),
    );
    Ok(())
}

fn long_run(args: &Args, report: &Report) -> anyhow::Result<()> {
    let all = report.prepare("build", suite::everything)?;
    // The simulator takes the CPU time that downloads, stories and guests leave.
    beside(
        || report.check("simulator, planted faults", || sim::check_beside(sim::Check::Long)),
        || other_stories_and_guests(&all, args, report),
    )
}

fn other_stories_and_guests(all: &[Suite], args: &Args, report: &Report) -> anyhow::Result<()> {
    let install = || {
        packages::ensure(
            &[
                packages::STORIES,
                packages::REGISTRIES,
                &[packages::POSTGRESQL, packages::REDIS],
            ]
            .concat(),
        )?;
        if HAS_GUESTS {
            packages::ensure(&[packages::IPVS, packages::KERNEL61].concat())?;
            test_kernels::unpack_kernel61()?;
        }
        engines::ensure(&Engine::ALL)
    };
    report.prepare("install", install)?;
    let stories: Vec<Suite> = all.iter().filter(|suite| suite.is_story).cloned().collect();
    let others: Vec<Suite> = stories
        .iter()
        .filter(|story| !schedule::is_main(story) && story.name != DEFAULT_DATAPATH)
        .cloned()
        .collect();
    report.check("other stories", || run_stories(&others, &stories, args, report));
    if HAS_GUESTS {
        let mut on_ipvs = stories.clone();
        on_ipvs.retain(schedule::runs_on_ipvs);
        report.check("IPVS in User-Mode Linux", || {
            test_kernels::check_ipvs(all, &on_ipvs, args.guests())
        });
        let (default, imitation) = (
            suite::named(DEFAULT_DATAPATH, all)?,
            suite::named(distributions::STORY, all)?,
        );
        beside(
            || {
                report.check("eBPF programs on Linux 6.1", || test_kernels::load_programs(all));
                distributions::check("raspberry-pi-os", &imitation, report);
            },
            || {
                check_default_datapath(&default, report);
                distributions::check("rhel", &imitation, report);
            },
        );
    } else {
        println!("IPVS, Linux 6.1 and the distributions are left out: their guests are for x86-64 alone");
    }
    Ok(())
}

/// For `--e2e`, `--unit` and a filter. Stories come first, because they do not wait for the unit tests to compile.
fn selected_run(args: &Args, report: &Report) -> anyhow::Result<()> {
    let filter = args.filter.as_deref();
    packages::ensure(packages::STORIES)?;
    if !args.unit {
        let stories = report.prepare("build of the stories", suite::stories)?;
        let (in_guest, chosen): (Vec<_>, Vec<_>) = suite::matching(&stories, filter)
            .into_iter()
            .partition(|story| HAS_GUESTS && story.name == DEFAULT_DATAPATH);
        if chosen.iter().any(|story| story.name == DEFAULT_DATAPATH) {
            println!("{DEFAULT_DATAPATH} is left out: its guest is for x86-64 alone");
        }
        if chosen.iter().any(Suite::needs_docker) {
            engines::ensure(&Engine::ALL)?;
        }
        if chosen.iter().any(Suite::needs_databases) {
            packages::ensure(&[packages::POSTGRESQL, packages::REDIS])?;
        }
        if chosen.iter().any(Suite::needs_registries) {
            packages::ensure(packages::REGISTRIES)?;
        }
        report.check("stories", || run_stories(&chosen, &stories, args, report));
        let mut on_ipvs = chosen.clone();
        on_ipvs.retain(schedule::runs_on_ipvs);
        if HAS_GUESTS && !on_ipvs.is_empty() {
            report.check("stories on IPVS", || {
                test_kernels::run_stories_on_ipvs(&on_ipvs, args.guests())
            });
        }
        for story in &in_guest {
            check_default_datapath(story, report);
        }
    }
    if !args.e2e {
        let mut units = suite::matching(&report.prepare("build of the unit tests", suite::everything)?, filter);
        units.retain(|suite| !suite.is_story);
        report.check("unit and property tests", || run_suites(&units, &[], report));
    }
    if args.unit && filter.is_none() {
        report.check("examples in docs", suite::doc_tests);
        report.check("simulator", || sim::check(sim::Check::All));
    }
    Ok(())
}

fn check_default_datapath(story: &Suite, report: &Report) {
    report.check("default data path on Linux 6.1", || {
        let result = test_kernels::run_debug_story(story);
        let mut sums = Sums::default();
        match result {
            Ok(()) => sums.passed = story.tests.len() as u64,
            Err(_) => sums.failed = 1,
        }
        report.count(story.title(), sums);
        result
    });
}

fn build_while_installing(
    install: impl FnOnce() -> anyhow::Result<()> + Send,
    report: &Report,
) -> anyhow::Result<Vec<Suite>> {
    let mut installed = Ok(());
    let built = beside(
        || installed = report.prepare("install", install),
        || report.prepare("build", suite::stories),
    );
    installed.and(built)
}

/// Runs both at the same time, and returns the result of the second when both have ended.
fn beside<T>(first: impl FnOnce() + Send, second: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        scope.spawn(first);
        second()
    })
}

fn run_stories(chosen: &[Suite], all: &[Suite], args: &Args, report: &Report) -> anyhow::Result<()> {
    let unknown = schedule::unknown_stories(all);
    ensure!(
        unknown.is_empty(),
        "xtask/src/test/schedule.rs lists {unknown:?}, but tests/stories has no such story"
    );
    crate::tools::ensure_for(chosen)?;
    let seconds = stories::run(chosen, &build::programs_for_stories()?, args.record, report)?;
    if args.record {
        stories::record(seconds, all)?;
    }
    Ok(())
}

/// Runs test programs two at a time, the largest first.
fn run_suites(suites: &[Suite], options: &[&str], report: &Report) -> anyhow::Result<()> {
    let suites = crate::features::runnable_here(suites)?;
    let programs = Profile::Debug.output()?;
    let mut queue: Vec<&Suite> = suites.iter().collect();
    queue.sort_by_key(|suite| suite.tests.len());
    let queue = Mutex::new(queue);
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).pop();
    let work = || {
        let mut failed = Vec::new();
        while let Some(suite) = next() {
            println!("... {}", suite.title());
            let mut output = String::new();
            let sums = suite.run(options, &programs, &mut |line| output += &format!("{line}\n"))?;
            print!("--- {}{output}", suite.title());
            report.count(suite.title(), sums);
            if sums.failed > 0 {
                failed.push(suite.title());
            }
        }
        anyhow::Ok(failed)
    };
    let mut of_first = Ok(Vec::new());
    let of_second = beside(|| of_first = work(), work);
    let failed = [of_first?, of_second?].concat();
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

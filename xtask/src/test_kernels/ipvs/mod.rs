//! Runs tests in User-Mode Linux, because not every machine's kernel has IPVS.
//!
//! Each test program, and each test of a story, gets its own guest, so a kernel crash affects no other. One guest runs
//! per host CPU.
//!
//! Limits of this kernel (Debian's 6.12):
//!
//! - nf_tables lacks IPv4, IPv6 and inet, so netd uses iptables-legacy.
//! - It has bpf(2), bpffs and clsact, but no BTF, JIT or unaligned access. It rejects the eBPF data path's programs
//!   ("misaligned packet access"), so mixed clusters cannot run.
//! - It has cgroups and all namespaces, one CPU, and a 100 Hz clock with high resolution timers.
//! - A system call takes 15 to 25 microseconds, a page fault 50, and a program start 11 ms. With two hundred threads,
//!   another costs several ms. So load generators use one thread and few calls.
//! - It runs in its own session. With `sched_autogroup_enabled`, `nice` has no effect; use `/proc/<pid of
//!   linux.uml>/autogroup`.
//! - It has no SMP or preemption, so it cannot reveal races between CPUs.

mod program;
mod uml;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::Part;
use super::parallel_guests::{self, Work};
use crate::build::{self, Profile};
use crate::features::{self, Feature, Sieve};
use crate::packages;
use crate::process::{self, quoted};
use crate::suite::{self, Suite};
pub(super) use program::{host, script, visible};
pub use program::{run_program, run_wired};
pub use uml::Wire;

/// Name prefixes of this lane's tests in `kernel`: cgroup v2, IPVS, its rules, its overlay and its tc filters. Each
/// part gets its own guest.
const KERNEL: [(&str, &str); 5] = [
    ("cgroup", "cgroup::"),
    ("ipvs", "ipvs::"),
    ("firewall", "firewall::"),
    ("overlay", "fabric::tests::routed::"),
    ("tc", "rtnl::tc::"),
];
const LACKING: &[Feature] = &[
    features::NF_TABLES,
    features::UNALIGNED_PACKET_ACCESS,
    features::COMPARABLE_MAPS,
    features::EBPF_NODES,
    features::KERNEL_WITHOUT_IPVS,
];
/// The prefix of xtask's own tests of failing guests.
const LANE: &str = "test_kernels::ipvs::uml::tests::";
/// The name of the check of rules made by hand.
const BY_HAND: &str = "rules-by-hand";
/// How long one guest may take.
const LIMIT: Duration = Duration::from_secs(15 * 60);

/// Runs the lane in `guests` concurrent guests. Fails unless every test ran and passed.
pub(super) fn run(part: Part, filter: Option<&str>, guests: usize) -> anyhow::Result<()> {
    packages::ensure(packages::IPVS)?;
    let wanted = filter.unwrap_or_default();
    let mut work;
    if part == Part::Stories {
        packages::ensure(&[packages::STORIES, packages::REGISTRIES].concat())?;
        work = stories(wanted)?;
    } else {
        if filter.is_none() {
            self_test(&suite::library("xtask")?)?;
        }
        work = kernel_tests(&suite::library("kernel")?, wanted);
        if BY_HAND.contains(wanted) {
            work.push(by_hand()?);
        }
    }
    ensure!(
        !work.is_empty(),
        "no test of this lane has {wanted:?} in its name\n  try: cargo xtask test --lane ipvs, without a filter"
    );
    run_in_guests(work, guests)
}

/// Runs `stories` with the debug programs, and the lane's unit tests without the check of the benchmark's contenders.
pub(super) fn check(built: &[Suite], stories: &[Suite], guests: usize) -> anyhow::Result<()> {
    self_test(&suite::named("xtask", built)?)?;

    let mut work = story_tests(stories, "", &build::programs_for_stories()?);
    work.extend(kernel_tests(&suite::named("kernel", built)?, ""));
    run_in_guests(work, guests)
}

pub(super) fn run_debug_stories(stories: &[Suite], guests: usize) -> anyhow::Result<()> {
    packages::ensure(packages::IPVS)?;
    run_in_guests(story_tests(stories, "", &build::programs_for_stories()?), guests)
}

/// Runs a story that needs the programs of an older release, which are in the folder `old`.
pub(crate) fn run_with_old_programs(story: &Suite, old: &Path) -> anyhow::Result<()> {
    packages::ensure(packages::IPVS)?;
    let built = build::optimised_programs_for_stories()?;
    let old = quoted(&old.display().to_string());
    let environment = format!("{}export NETD_OLD_BIN_DIR={old}\n", program::environment(&built));
    run_in_guests(guest_for_each_test(story, " --include-ignored", &environment), 1)
}

/// A whole story may take longer than [`LIMIT`].
fn guest_for_each_test(story: &Suite, options: &str, environment: &str) -> Vec<Work> {
    let of = |name: &str| Work::of(story, options, |test| test == name).map(|work| work.after(environment));
    story.tests.iter().filter_map(|test| of(&test.name)).collect()
}

fn kernel_tests(kernel: &Suite, wanted: &str) -> Vec<Work> {
    let mut sieve = Sieve::new(LACKING);
    let mut work = Vec::new();
    for (name, module) in KERNEL {
        let prefix = format!("kernel::{module}");
        let keep = |test: &str| test.starts_with(&prefix) && test.contains(wanted) && sieve.admits(test);
        // Some are ignored by default, because most machines have no IPVS.
        work.extend(Work::of(kernel, " --include-ignored", keep).map(|work| work.named(name)));
    }
    print!("{}", sieve.reasons());
    work
}

fn stories(wanted: &str) -> anyhow::Result<Vec<Work>> {
    // For the stories with a load, a debug build is too slow on the guest's single CPU.
    let programs = build::optimised_programs_for_stories()?;
    let mut stories = suite::stories_alone()?;
    stories.retain(|story| !story.needs_docker());
    crate::tools::ensure_for(&stories)?;
    Ok(story_tests(&stories, wanted, &programs))
}

/// Selects the tests that have `wanted` in their names and that this kernel can run.
fn story_tests(stories: &[Suite], wanted: &str, programs: &Path) -> Vec<Work> {
    let environment = program::environment(programs);
    let mut sieve = Sieve::new(LACKING);
    let mut work = Vec::new();
    for story in stories {
        if let Some(chosen) = story.select(|test| test.contains(wanted) && sieve.admits(test)) {
            let options = if story.include_ignored {
                " --include-ignored"
            } else {
                ""
            };
            work.extend(guest_for_each_test(&chosen, options, &environment));
        }
    }
    print!("{}", sieve.reasons());
    work
}

fn run_in_guests(work: Vec<Work>, guests: usize) -> anyhow::Result<()> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    parallel_guests::run(work, guests, &|script, each| uml::run(script, &visible, LIMIT, each))
}

/// Runs those of xtask's own tests which show that the lane detects failing guests.
fn self_test(xtask: &Suite) -> anyhow::Result<()> {
    let found = xtask.tests.iter().any(|test| test.name.starts_with(LANE));
    ensure!(found, "{} has no test {LANE}*", xtask.program.display());
    // Most of them wait most of the time.
    let options = ["--ignored", "--test-threads=4", "--skip", "a_guest_that_stays", LANE];
    process::succeed(Command::new(&xtask.program).args(options)).context("the lane itself failed")
}

/// Checks that the benchmark contenders' rules still carry traffic with this build.
fn by_hand() -> anyhow::Result<Work> {
    let bench = build::programs(Profile::Debug, &[build::LAB, &["bench"]].concat())?.join("bench");
    Ok(Work {
        name: BY_HAND.to_owned(),
        script: script(&bench, &["ipvs", "--baseline", "--quick", "--inside"])?,
        tests: None,
    })
}

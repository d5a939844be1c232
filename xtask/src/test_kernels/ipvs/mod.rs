//! Runs tests in User-Mode Linux, because not every machine's kernel has IPVS.
//!
//! Each test program gets its own guest, so a kernel crash affects no other. One guest runs per host CPU.
//!
//! Limits of this kernel (Debian's 6.1):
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

mod own;
mod uml;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};

use super::init::quoted;
use super::parallel_guests::{self, Work};
use crate::build::{self, Profile};
use crate::packages;
use crate::test_programs::{self, TestProgram};
pub(crate) use own::own;
pub(super) use own::{host, script, visible};

/// Name prefixes of this lane's tests in `kernel`: cgroup v2, IPVS, its rules and its overlay. Each part gets its own guest.
const KERNEL: [(&str, &str); 4] = [
    ("cgroup", "cgroup::"),
    ("ipvs", "ipvs::"),
    ("firewall", "firewall::"),
    ("overlay", "fabric::tests::routed::"),
];
/// The prefix of the tests that need nf_tables.
const NFTABLES: &str = "firewall::tests::nft::";
/// The end-to-end tests that need the eBPF data path (lane `kernel61`).
const WITH_EBPF: [&str; 3] = ["two_datapaths::", "datapath_switch::", "map_sizes::"];
/// The prefix of xtask's own tests of failing guests.
const LANE: &str = "test_kernels::ipvs::uml::tests::";
/// The name of the check of rules made by hand.
const BY_HAND: &str = "rules-by-hand";
/// How long one test program may take.
const LIMIT: Duration = Duration::from_secs(15 * 60);

/// The parts of the lane to run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Selection {
    /// The tests of crate `kernel`.
    pub(crate) unit: bool,
    /// Run as part of `cargo xtask test`: reuse its test programs, and skip the check of the benchmark's contenders.
    pub(crate) short: bool,
    /// The end-to-end tests.
    pub(crate) e2e: bool,
}

impl Selection {
    /// One crate's unit tests. `words` are the cargo arguments that build only those.
    fn tests_of(self, krate: &str, words: &[&str]) -> anyhow::Result<TestProgram> {
        let all = match self.short {
            true => test_programs::everything()?,
            false => test_programs::build(words)?,
        };
        test_programs::of(krate, all)
    }
}

/// Runs the lane in `guests` concurrent guests. Fails unless every test ran and passed.
pub(crate) fn run(what: Selection, filter: Option<&str>, guests: usize) -> anyhow::Result<()> {
    packages::ensure(packages::IPVS)?;
    if what.e2e {
        packages::ensure(packages::ALL)?;
    }
    if what.unit && filter.is_none() {
        itself(what)?;
    }
    let mut work = Vec::new();
    if what.unit {
        let kernel = what.tests_of("kernel", &["-p", "kernel", "--lib"])?;
        for (name, part) in KERNEL {
            // Some are ignored by default, because most machines have no IPVS.
            let mut some = chosen(vec![kernel.clone()], part, filter, " --include-ignored")?;
            for one in &mut some {
                name.clone_into(&mut one.name);
            }
            work.extend(some);
        }
    }
    if what.unit && !what.short && BY_HAND.contains(filter.unwrap_or_default()) {
        work.push(by_hand()?);
    }
    if what.e2e {
        // Use a release build: a debug build is too slow for the guest's single CPU.
        let built = build::programs(Profile::Release, build::ALL)?;
        let programs = test_programs::stories_for_guests()?;
        // One lab at a time in a guest, as elsewhere.
        let mut all = chosen(programs, "", filter, " --test-threads=1")?;
        for one in &mut all {
            one.script.insert_str(0, &own::environment(&built));
        }
        work.extend(all);
    }
    if work.is_empty() {
        bail!(
            "no test of this lane has {:?} in its name\n  try: cargo xtask test --lane ipvs, without a filter",
            filter.unwrap_or_default()
        );
    }
    run_in_guests(work, guests)
}

/// Runs a story that needs the programs of an older release, which are in the folder `old`.
pub(crate) fn run_with_old_programs(story: TestProgram, filter: Option<&str>, old: &Path) -> anyhow::Result<()> {
    packages::ensure(packages::IPVS)?;
    let built = build::programs(Profile::Release, build::ALL)?;
    let old = quoted(&old.display().to_string());
    let environment = format!("{}export NETD_OLD_BIN_DIR={old}\n", own::environment(&built));
    let mut work = chosen(vec![story], "", filter, " --test-threads=1 --include-ignored")?;
    for one in &mut work {
        one.script.insert_str(0, &environment);
    }
    run_in_guests(work, 1)
}

fn run_in_guests(work: Vec<Work>, guests: usize) -> anyhow::Result<()> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    parallel_guests::run(work, guests, &|script, each| uml::run(script, &visible, LIMIT, each))
}

/// Runs the lane's self-tests, which show that it detects failing guests.
fn itself(what: Selection) -> anyhow::Result<()> {
    let program = what.tests_of("xtask", &["-p", "xtask", "--bins"])?;
    let status = std::process::Command::new(&program.path)
        // Most of them wait most of the time.
        .args(["--ignored", "--test-threads=4", LANE])
        .status()
        .with_context(|| format!("running {}", program.path.display()))?;
    anyhow::ensure!(
        status.success(),
        "the lane itself failed ({status}); see the output above"
    );
    Ok(())
}

/// Checks that the benchmark contenders' rules still carry traffic with this build.
fn by_hand() -> anyhow::Result<Work> {
    let programs = build::programs(Profile::Debug, build::LAB)?;
    let folder = programs.to_str().context("a folder whose name is no text")?;
    let words = ["bench", "ipvs", "--baseline", "--quick", "--inside", folder];
    Ok(Work {
        name: BY_HAND.to_owned(),
        script: own::script(&words, &programs)?,
        tests: None,
    })
}

/// The tests that begin with `within` and whose full name, `program::test`, contains the filter.
fn chosen(programs: Vec<TestProgram>, within: &str, filter: Option<&str>, options: &str) -> anyhow::Result<Vec<Work>> {
    let keep = |name: &str| {
        let test = name.split_once("::").map_or(name, |(_, test)| test);
        let elsewhere = test.starts_with(NFTABLES)
            || test.contains(test_programs::BOTH_DATA_PATHS)
            || WITH_EBPF.iter().any(|b| name.starts_with(b));
        test.starts_with(within) && !elsewhere && name.contains(filter.unwrap_or_default())
    };
    let work = programs.into_iter().map(|program| Work::of(program, options, keep));
    work.filter_map(Result::transpose).collect()
}

//! Both data paths on Debian's stock kernels, which are what a user's machine runs, and not what a developer's does.
//!
//! The eBPF programs are asked about by the verifier of an older kernel, which has no tcx and knows fewer flags; and nowhere
//! else in these tests are IPVS and nf_tables in one kernel, and both data paths on one host. A guest has this machine's
//! files, as in lane `ipvs`, and two emulated CPUs, each about a tenth of this machine's.

mod archive;
mod guest;
mod initramfs;
mod linux;
mod modules;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;

use super::init::quoted;
use super::ipvs::{self, Selection, visible};
use super::parallel_guests::{self, Work};
use crate::build::{self, Profile};
use crate::packages;
use crate::test_programs;

/// A kernel.
pub(super) struct Stock {
    /// Name of its lane.
    pub(super) lane: &'static str,
    /// How its version begins.
    pub(super) series: &'static str,
    /// Debian suite that it is from, where that is not this machine's.
    pub(super) suite: Option<&'static str>,
}

/// Debian bookworm's.
pub(super) const KERNEL61: Stock = Stock {
    lane: "kernel61",
    series: "6.1.",
    suite: None,
};
/// Debian bullseye's: the oldest with the type information that the programs need.
pub(super) const KERNEL510: Stock = Stock {
    lane: "kernel510",
    series: "5.10.",
    suite: Some("bullseye-security"),
};
/// Which tests of crate `kernel`, by what their names begin with, and options for them. Each part has a guest of its own.
const KERNEL: [(&str, &str, &str); 4] = [
    ("bpf", "bpf::", ""),
    // Some are ignored where they are run without being asked for: most machines have no IPVS.
    // One at a time: with two CPUs another namespace's services move while one lists its own (`kernel::ipvs`).
    ("ipvs", "ipvs::", " --include-ignored --test-threads=1"),
    ("firewall", "firewall::", " --include-ignored"),
    ("overlay", "fabric::tests::routed::", " --include-ignored"),
];
/// The end-to-end stories that are run, over each data path, where none is asked for.
const SMOKE: [&str; 2] = ["mesh", "dns"];
/// Those that are of both.
const BOTH: [&str; 2] = ["datapath_switch", "two_datapaths"];
/// How long one guest may take.
const LIMIT: Duration = Duration::from_secs(40 * 60);

/// Runs the lane.
///
/// # Errors
///
/// Something that the lane needs is missing, a test failed, or not every test was run.
pub(super) fn run(stock: &Stock, what: Selection, filter: Option<&str>) -> anyhow::Result<()> {
    packages::ensure(packages::KERNEL61)?;
    let wanted = filter.unwrap_or_default();
    let mut work = Vec::new();
    if what.unit {
        let kernel = test_programs::of("kernel", test_programs::build(&["-p", "kernel", "--lib"])?)?;
        for (name, part, options) in KERNEL {
            let keep = |test: &str| test.starts_with(&format!("kernel::{part}")) && test.contains(wanted);
            work.extend(Work::of(kernel.clone(), options, keep)?.map(|work| named(work, name)));
        }
    }
    if what.e2e {
        packages::ensure(packages::ALL)?;
        work.extend(stories(filter)?);
    }
    if work.is_empty() {
        bail!(
            "no test of this lane has {wanted:?} in its name\n  try: cargo xtask test --lane {}, without a filter",
            stock.lane
        );
    }
    let linux = linux::get(&build::target_dir()?.join("lanes").join(stock.lane), stock)?;
    println!("... Linux {} under emulation", linux.release);
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    // A guest has all of this machine's CPUs that it can use.
    parallel_guests::run(work, 1, &|script, each| {
        guest::run(stock.lane, &linux, script, &visible, LIMIT, each)
    })
}

/// The stories, each over each data path; those of both once.
fn stories(filter: Option<&str>) -> anyhow::Result<Vec<Work>> {
    let built = build::programs(Profile::Debug, build::ALL)?;
    let programs = match filter {
        None => {
            let names = SMOKE.iter().chain(&BOTH).flat_map(|name| ["--test", name]);
            test_programs::build(&["-p", "tests"].into_iter().chain(names).collect::<Vec<_>>())?
        }
        Some(_) => test_programs::build(&["-p", "tests", "--tests"])?,
    };
    let mut all = Vec::new();
    for program in programs {
        let (modes, options): (&[&str], _) = match BOTH.contains(&program.name.as_str()) {
            // It is ignored where nobody asks for it: most kernels have one of them.
            true => (&[""], " --test-threads=1 --include-ignored"),
            // One lab at a time in a guest, as elsewhere.
            false => (&["ebpf", "ipvs"], " --test-threads=1"),
        };
        for mode in modes {
            let keep = |test: &str| test.contains(filter.unwrap_or_default());
            let Some(mut work) = Work::of(program.clone(), options, keep)? else {
                continue;
            };
            let folder = quoted(&built.display().to_string());
            let mut environment = format!("export NETD_BIN_DIR={folder}\n{}", ipvs::host());
            if !mode.is_empty() {
                environment.push_str(&format!("export NETD_LAB_DATAPATH={mode}\n"));
                work = named(work, &format!("{}, {mode}", program.name));
            }
            work.script.insert_str(0, &environment);
            all.push(work);
        }
    }
    Ok(all)
}

fn named(mut work: Work, name: &str) -> Work {
    name.clone_into(&mut work.name);
    work
}

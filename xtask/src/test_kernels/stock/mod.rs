//! Tests both data paths on Debian's stock kernels, which users run.
//!
//! An older verifier checks the eBPF programs, on a kernel with no tcx and fewer flags. Only these lanes have IPVS with
//! nf_tables, and both data paths on one host. A guest sees this machine's files and has two emulated CPUs, each at
//! about a tenth of native speed.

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

pub(super) struct Stock {
    /// Name of its lane.
    pub(super) lane: &'static str,
    /// Version prefix.
    pub(super) series: &'static str,
    /// Debian suite that it is from, where that is not this machine's.
    pub(super) suite: Option<&'static str>,
    /// Tests of situations that cannot arise on this kernel, with the reasons.
    inapplicable: &'static [(&'static str, &'static str)],
}

/// Debian bookworm's.
pub(super) const KERNEL61: Stock = Stock {
    lane: "kernel61",
    series: "6.1.",
    suite: None,
    inapplicable: &[],
};
/// Debian bullseye's: the oldest with the type information that the programs need.
pub(super) const KERNEL510: Stock = Stock {
    lane: "kernel510",
    series: "5.10.",
    suite: Some("bullseye-security"),
    inapplicable: &[
        (
            "a_chain_that_takes_no_rule_is_named_with_its_cure",
            "tables have owners from Linux 5.12 on",
        ),
        (
            "every_way_carries_fragments",
            "before Linux 5.12, bpf_redirect_peer drops a fragment that exceeds the task's MTU",
        ),
    ],
};
/// Name prefixes of the tests in `kernel`, with their options. Each part gets its own guest.
const KERNEL: [(&str, &str, &str); 4] = [
    ("bpf", "bpf::", ""),
    // Some are ignored by default, because most machines have no IPVS. They run serially, because changes in another
    // namespace disturb an IPVS dump.
    ("ipvs", "ipvs::", " --include-ignored --test-threads=1"),
    ("firewall", "firewall::", " --include-ignored"),
    ("overlay", "fabric::tests::routed::", " --include-ignored"),
];
/// The default stories, run on each data path.
const SMOKE: [&str; 3] = ["mesh", "dns", "walks"];
/// Stories that need both data paths.
const BOTH: [&str; 2] = ["datapath_switch", "two_datapaths"];
/// How long one guest may take.
const LIMIT: Duration = Duration::from_secs(40 * 60);

/// Runs the lane. Fails unless every test ran and passed.
pub(super) fn run(stock: &Stock, what: Selection, filter: Option<&str>) -> anyhow::Result<()> {
    packages::ensure(packages::KERNEL61)?;
    let wanted = filter.unwrap_or_default();
    let mut work = Vec::new();
    if what.unit {
        let kernel = test_programs::of("kernel", test_programs::build(&["-p", "kernel", "--lib"])?)?;
        for (test, why) in stock.inapplicable {
            println!("... without {test}: {why}");
        }
        let applies = |test: &str| !stock.inapplicable.iter().any(|(name, _)| test.ends_with(name));
        for (name, part, options) in KERNEL {
            let keep =
                |test: &str| test.starts_with(&format!("kernel::{part}")) && test.contains(wanted) && applies(test);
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

/// Like [`ipvs::own`], on Linux 6.1 with a JIT for BPF.
pub(crate) fn own_on_kernel61(
    words: &[&str],
    programs: &Path,
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    packages::ensure(packages::KERNEL61)?;
    let linux = linux::get(&build::target_dir()?.join("lanes").join(KERNEL61.lane), &KERNEL61)?;
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    guest::run(
        KERNEL61.lane,
        &linux,
        &ipvs::script(words, programs)?,
        &visible,
        limit,
        each,
    )
}

/// Runs each story on each data path, and those that need both once.
fn stories(filter: Option<&str>) -> anyhow::Result<Vec<Work>> {
    // Debug programs are too slow for emulated CPUs.
    let built = build::programs(Profile::Release, build::ALL)?;
    let programs = match filter {
        None => {
            let names = SMOKE.iter().chain(&BOTH).flat_map(|name| ["--test", name]);
            test_programs::build(&["-p", "tests"].into_iter().chain(names).collect::<Vec<_>>())?
        }
        Some(_) => test_programs::stories_for_guests()?,
    };
    let mut all = Vec::new();
    for program in programs {
        let (modes, options): (&[&str], _) = match BOTH.contains(&program.name.as_str()) {
            // Ignored by default, because most kernels support only one data path.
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

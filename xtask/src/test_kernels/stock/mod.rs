//! Tests both data paths on Debian's stock kernels, which users run.
//!
//! An older verifier checks the eBPF programs, on a kernel with no tcx and fewer flags. Only these lanes have IPVS with
//! nf_tables, and both data paths on one host. A guest sees this machine's files. Each of its emulated CPUs runs at
//! about a tenth of native speed.

mod archive;
pub(crate) mod arm64;
pub(crate) mod distributions;
mod guest;
mod initramfs;
mod linux;
mod modules;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::Part;
use super::ipvs::{self, visible};
use super::parallel_guests::{self, Work};
use crate::build;
use crate::features::{self, Feature, Sieve};
use crate::packages;
use crate::process::quoted;
use crate::suite::{self, Suite};

pub(super) struct Stock {
    /// Name of its lane.
    pub(super) lane: &'static str,
    /// Version prefix.
    pub(super) series: &'static str,
    /// Debian suite that it is from, where that is not this machine's.
    pub(super) suite: Option<&'static str>,
    lacking: &'static [Feature],
    /// Whether its guests may have two CPUs. Otherwise they have one, whose clock counts instructions.
    has_two_cpus: bool,
}

/// Debian bookworm's.
pub(super) const KERNEL61: Stock = Stock {
    lane: "kernel61",
    series: "6.1.",
    suite: None,
    lacking: &[],
    has_two_cpus: true,
};
/// Debian bullseye's: the oldest with the type information that the programs need.
pub(super) const KERNEL510: Stock = Stock {
    lane: "kernel510",
    series: "5.10.",
    suite: Some("bullseye-security"),
    lacking: &[
        features::TABLE_OWNERS,
        features::REDIRECT_ABOVE_MTU,
        features::ENCAP_L2_ETH,
        features::NETNS_COOKIES,
    ],
    has_two_cpus: true,
};
/// Debian unstable's, whichever series that has reached. Remove `target/lanes/newest` to fetch a later one.
pub(super) const NEWEST: Stock = Stock {
    lane: "newest",
    series: "",
    suite: Some("sid"),
    lacking: &[],
    // With two, Linux 7.2 can crash in QEMU while it patches its own code: the other CPU stops at a temporary
    // breakpoint that has been removed already.
    has_two_cpus: false,
};
const LACKING_IN_ALL: &[Feature] = &[features::COMPARABLE_MAPS, features::KERNEL_WITHOUT_IPVS];
/// Name prefixes of the tests in `kernel`, with their options. Each part gets its own guests.
const KERNEL: [(&str, &str, &str); 5] = [
    ("bpf", "bpf::", ""),
    // Some are ignored by default, because most machines have no IPVS. They run serially, because changes in another
    // namespace disturb an IPVS dump.
    ("ipvs", "ipvs::", " --include-ignored --test-threads=1"),
    ("firewall", "firewall::", " --include-ignored"),
    ("overlay", "fabric::tests::routed::", " --include-ignored"),
    ("wireguard", "wireguard::", " --include-ignored"),
];
/// The default stories, run on each data path.
const SMOKE: [&str; 4] = ["mesh", "dns", "policy", "walks"];
/// Stories that need both data paths.
const BOTH: [&str; 4] = ["datapath_switch", "multicast_mixed", "policy_mixed", "two_datapaths"];
/// This story loads the eBPF programs a dozen times. On emulated CPUs of a busy machine, one load outlasts the lab's
/// limit for netd's start. So its guest has a clock that counts instructions.
const ON_COUNTED_TIME: &str = "datapath_switch";
/// For each eBPF object, a test of `kernel` that loads all of its programs.
const LOADS: [&str; 6] = [
    "kernel::bpf::nat64::tests::packets_are_translated_both_ways",
    "kernel::bpf::policy::tests::odd_packets_leave_no_closed_task",
    "kernel::bpf::socket_events::tests::the_verifier_takes_the_programs",
    "kernel::bpf::tests::programs::the_verifier_has_room_to_spare",
    "kernel::bpf::names::tests::lifecycle::without_a_listener_the_table_answers_and_other_names_wait_for_netd",
    "kernel::fabric::tests::routed::tunnel_filters::each_ingress_node_has_its_own_flow",
];
/// How long one guest may take.
const LIMIT: Duration = Duration::from_secs(40 * 60);
/// Keeps a guest with unit tests below [`LIMIT`], although most tests of `bpf` verify all eBPF programs.
const TESTS_PER_GUEST: usize = 30;
/// The story that needs [`run_debug_story`].
pub(crate) const DEFAULT_DATAPATH: &str = "default_datapath";
/// Ends a guest of [`run_debug_story`] that hangs. It is far above the usual time, so that a busy machine passes.
const DEBUG_STORY_LIMIT: Duration = Duration::from_secs(20 * 60);

/// Runs the lane. Fails unless every test ran and passed.
pub(super) fn run(stock: &Stock, part: Part, filter: Option<&str>) -> anyhow::Result<()> {
    packages::ensure(packages::KERNEL61)?;
    let wanted = filter.unwrap_or_default();
    let mut sieve = Sieve::new(&[stock.lacking, LACKING_IN_ALL].concat());
    let work = match part {
        Part::Unit => kernel_tests(wanted, &mut sieve)?,
        Part::Stories => stories(filter, &mut sieve)?,
    };
    print!("{}", sieve.reasons());
    ensure!(
        !work.is_empty(),
        "no test of this lane has {wanted:?} in its name\n  try: cargo xtask test --lane {}, without a filter",
        stock.lane
    );
    run_in_guests(stock, work)
}

/// Loads the eBPF programs on Linux 6.1, whose verifier refuses some that newer ones accept.
pub(crate) fn load_programs(built: &[Suite]) -> anyhow::Result<()> {
    let kernel = suite::named("kernel", built)?;
    let work = Work::of(&kernel, " --include-ignored", |test| LOADS.contains(&test));
    let work = work.filter(|work| work.tests == Some(LOADS.len()));
    let work = work.with_context(|| format!("one of these tests is missing: {LOADS:?}"))?;
    run_in_guests(&KERNEL61, vec![work])
}

/// Runs a story on Linux 6.1 and IPVS, with the debug programs that are built already. Prints each line with this
/// machine's seconds since the boot.
///
/// The guest's clock counts instructions. So neither emulation nor a busy machine makes a daemon miss its timers, or
/// take its peer for dead.
pub(crate) fn run_debug_story(story: &Suite) -> anyhow::Result<()> {
    packages::ensure(packages::KERNEL61)?;
    run_debug_story_on(
        &unpacked(&KERNEL61)?,
        story,
        "export NETD_LAB_DATAPATH=ipvs",
        &story.name,
    )
}

/// `setup` is shell code that runs first. `title` begins each line of output.
fn run_debug_story_on(linux: &linux::Linux, story: &Suite, setup: &str, title: &str) -> anyhow::Result<()> {
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    let programs = quoted(&build::programs_for_stories()?.display().to_string());
    let environment = format!("export NETD_BIN_DIR={programs}\n{setup}\n{}", ipvs::host());
    let work = Work::of(story, " --include-ignored --nocapture", |_| true);
    let work = work.with_context(|| format!("the story {} has no test", story.name))?;
    println!("... Linux {} under emulation", linux.release);
    parallel_guests::run(vec![work.named(title).after(&environment)], 1, &|script, each| {
        let boot = Instant::now();
        let mut timed = |line: &str| {
            let _whole_line = std::io::stdout().lock();
            print!("{title} {:>4} s | ", boot.elapsed().as_secs());
            each(line);
        };
        guest::run(
            KERNEL61.lane,
            linux,
            guest::COUNTING_LEAN,
            script,
            &visible,
            DEBUG_STORY_LIMIT,
            &mut timed,
        )
    })
}

/// Like [`ipvs::run_program`], on Linux 6.1 with a JIT for BPF. Each instruction takes a nanosecond of its clock.
pub fn run_counting_instructions(
    program: &Path,
    words: &[&str],
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    run_program(guest::COUNTING, program, words, limit, each)
}

/// Like [`run_counting_instructions`], in a guest that is quicker and measures nothing.
pub(crate) fn run_debug_program(
    program: &Path,
    words: &[&str],
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    run_program(guest::COUNTING_LEAN, program, words, limit, each)
}

fn run_program(
    cpus: guest::Cpus,
    program: &Path,
    words: &[&str],
    limit: Duration,
    each: &mut dyn FnMut(&str),
) -> anyhow::Result<i32> {
    packages::ensure(packages::KERNEL61)?;
    let linux = unpacked(&KERNEL61)?;
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();
    let script = ipvs::script(program, words)?;
    guest::run(KERNEL61.lane, &linux, cpus, &script, &visible, limit, each)
}

/// Fetches what [`load_programs`] needs, ahead of its time.
pub(crate) fn unpack_kernel61() -> anyhow::Result<()> {
    crate::qemu::Qemu::get()?;
    unpacked(&KERNEL61).map(drop)
}

fn unpacked(stock: &Stock) -> anyhow::Result<linux::Linux> {
    linux::get(&build::target_dir()?.join("lanes").join(stock.lane), stock)
}

fn run_in_guests(stock: &Stock, work: Vec<Work>) -> anyhow::Result<()> {
    let linux = unpacked(stock)?;
    println!("... Linux {} under emulation", linux.release);
    let visible = visible()?;
    let visible: Vec<&Path> = visible.iter().map(PathBuf::as_path).collect();

    let needs_one_cpu = |work: &Work| !stock.has_two_cpus || work.name == ON_COUNTED_TIME;
    let (counted, fast): (Vec<_>, Vec<_>) = work.into_iter().partition(needs_one_cpu);
    let mut result = Ok(());
    // A guest in real time has this machine to itself, so that its daemons keep their timers.
    for (work, cpus, guests) in [(fast, guest::FAST, 1), (counted, guest::COUNTING_LEAN, super::cpus())] {
        if !work.is_empty() {
            result = result.and(parallel_guests::run(work, guests, &|script, each| {
                guest::run(stock.lane, &linux, cpus, script, &visible, LIMIT, each)
            }));
        }
    }
    result
}

fn kernel_tests(wanted: &str, sieve: &mut Sieve) -> anyhow::Result<Vec<Work>> {
    let kernel = suite::library("kernel")?;
    let mut work = Vec::new();
    for (name, module, options) in KERNEL {
        let prefix = format!("kernel::{module}");
        let is_wanted = |test: &str| test.starts_with(&prefix) && test.contains(wanted) && sieve.admits(test);
        let Some(part) = kernel.select(is_wanted) else { continue };

        for (index, tests) in part.tests.chunks(TESTS_PER_GUEST).enumerate() {
            let share = Suite {
                tests: tests.to_vec(),
                ..part.clone()
            };
            let name = format!("{name} {}", index + 1);
            work.extend(Work::of(&share, options, |_| true).map(|work| work.named(&name)));
        }
    }
    Ok(work)
}

/// Runs each story on each data path, and those that need both once.
fn stories(filter: Option<&str>, sieve: &mut Sieve) -> anyhow::Result<Vec<Work>> {
    packages::ensure(packages::STORIES)?;
    let mut stories = suite::matching(&suite::stories_alone()?, filter);
    stories.retain(|story| !story.needs_docker());
    if filter.is_none() {
        stories.retain(|story| SMOKE.iter().chain(&BOTH).any(|name| story.name == *name));
    }
    if stories.iter().any(Suite::needs_registries) {
        packages::ensure(packages::REGISTRIES)?;
    }
    crate::tools::ensure_for(&stories)?;
    // Debug programs are too slow for these stories' loads on emulated CPUs.
    let built = build::optimised_programs_for_stories()?;
    let folder = quoted(&built.display().to_string());
    let environment = format!("export NETD_BIN_DIR={folder}\n{}", ipvs::host());
    let mut datapaths = [
        ("ebpf", Sieve::new(&[features::IPVS_NODES])),
        ("ipvs", Sieve::new(&[features::EBPF_NODES])),
    ];
    let mut all = Vec::new();
    for story in &stories {
        if BOTH.contains(&story.name.as_str()) {
            // Ignored by default, because most kernels support only one data path.
            let work = Work::of(story, " --test-threads=1 --include-ignored", |test| sieve.admits(test));
            all.extend(work.map(|work| work.after(&environment)));
            continue;
        }
        for (datapath, of_datapath) in &mut datapaths {
            let name = format!("{}, {datapath}", story.name);
            let environment = format!("{environment}export NETD_LAB_DATAPATH={datapath}\n");
            // One lab at a time in a guest.
            let work = Work::of(story, " --test-threads=1", |test| {
                sieve.admits(test) && of_datapath.admits(test)
            });
            all.extend(work.map(|work| work.named(&name).after(&environment)));
        }
    }
    for (_, of_datapath) in &datapaths {
        print!("{}", of_datapath.reasons());
    }
    Ok(all)
}

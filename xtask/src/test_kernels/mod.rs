//! Lanes: tests on another kernel than the one of this machine.
//!
//! xtask unpacks the kernels and QEMU into `target/lanes`, and installs neither. The lane `ipvs` is Debian 13's
//! User-Mode Linux, on x86-64 only. It has IPVS and iptables, but no nf_tables for IP. The emulated stock kernels have
//! both data paths. Guests are slow, so stories run release programs there, and a load of 500 connections a second
//! becomes 150 in User-Mode Linux and 50 under emulation.

mod init;
pub mod ipvs;
mod machine;
mod parallel_guests;
mod stock;
mod test_output;

pub use stock::run_counting_instructions;
pub(crate) use stock::{
    DEFAULT_DATAPATH, arm64, distributions, load_programs, run_debug_program, run_debug_story, unpack_kernel61,
};

use crate::suite::Suite;

/// Which lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Lane {
    /// Both data paths on Debian's stock Linux 6.1, emulated: its verifier, clsact instead of tcx, IPVS beside nf_tables.
    Kernel61,
    /// The same on Linux 5.10 of the Debian release before: no kernel that netd supports is older.
    Kernel510,
    /// The same on the newest kernel: that of Debian unstable, Linux 7.2 or later.
    Newest,
    /// The IPVS tests, and the end-to-end ones over IPVS, in User-Mode Linux.
    Ipvs,
}

/// The tests that a lane runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// Those of the crate `kernel`.
    Unit,
    Stories,
}

/// Runs a lane's tests, or those whose name contains `filter`. Fails if none ran.
pub(crate) fn run(lane: Lane, part: Part, filter: Option<&str>, guests: Option<usize>) -> anyhow::Result<()> {
    match lane {
        Lane::Kernel61 => stock::run(&stock::KERNEL61, part, filter),
        Lane::Kernel510 => stock::run(&stock::KERNEL510, part, filter),
        Lane::Newest => stock::run(&stock::NEWEST, part, filter),
        Lane::Ipvs => ipvs::run(part, filter, guests.unwrap_or_else(cpus)),
    }
}

/// The short form of the lane `ipvs`, with test programs that are built already.
pub(crate) fn check_ipvs(built: &[Suite], stories: &[Suite], guests: Option<usize>) -> anyhow::Result<()> {
    ipvs::check(built, stories, guests.unwrap_or_else(cpus))
}

/// Runs stories in User-Mode Linux with the debug programs, which must be built already, or those of `NETD_BIN_DIR`.
pub(crate) fn run_stories_on_ipvs(stories: &[Suite], guests: Option<usize>) -> anyhow::Result<()> {
    ipvs::run_debug_stories(stories, guests.unwrap_or_else(cpus))
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

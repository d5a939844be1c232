//! Lanes: tests on another kernel than the one of this machine.

mod init;
pub(crate) mod ipvs;
mod machine;
mod parallel_guests;
mod stock;
mod test_output;

pub(crate) use stock::own_on_kernel61;

/// Which lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Lane {
    /// Both data paths on Debian's stock Linux 6.1, emulated: its verifier, clsact instead of tcx, IPVS beside nf_tables.
    Kernel61,
    /// The same on Linux 5.10 of the Debian release before: no kernel that netd supports is older.
    Kernel510,
    /// The IPVS tests, and the end-to-end ones over IPVS, in User-Mode Linux.
    Ipvs,
}

/// Runs a lane's tests, or those whose name contains `filter`. Fails if none ran.
pub(crate) fn run(
    lane: Lane,
    what: ipvs::Selection,
    filter: Option<&str>,
    guests: Option<usize>,
) -> anyhow::Result<()> {
    match lane {
        Lane::Kernel61 => stock::run(&stock::KERNEL61, what, filter),
        Lane::Kernel510 => stock::run(&stock::KERNEL510, what, filter),
        Lane::Ipvs => {
            let cpus = std::thread::available_parallelism().map_or(1, usize::from);
            ipvs::run(what, filter, guests.unwrap_or(cpus))
        }
    }
}

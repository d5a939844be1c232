//! `cargo xtask model`: holds a real cluster against the model of the network, on this kernel or in a guest.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;

use crate::build::{self, Profile};
use crate::{packages, process, test_kernels};

/// The programs of the package `netmodel`.
const PROGRAMS: &[&str] = &["netmodel", "netmodel-agent"];
/// Ends a guest that hangs. A long walk takes hours there.
const GUEST_LIMIT: Duration = Duration::from_secs(6 * 60 * 60);

#[derive(Clone, Copy, clap::ValueEnum)]
enum Lane {
    /// IPVS with iptables, in User-Mode Linux.
    Ipvs,
    /// IPVS with nf_tables and the kernel's WireGuard, on Debian's Linux 6.1, emulated.
    Kernel61,
}

#[derive(clap::Args)]
pub struct Args {
    /// Run in a guest, on IPVS. Default: eBPF on this machine's kernel.
    #[arg(long, value_enum)]
    lane: Option<Lane>,
    /// `table`, `walk` or `tour`, and its flags. `table --help` and `walk --help` list them.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    mode: Vec<String>,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the model's lab makes network namespaces and needs root\ntry: sudo -E env PATH=\"$PATH\" cargo xtask model table"
    );
    packages::ensure(packages::MODEL)?;

    let program = programs()?.join("netmodel");
    match args.lane {
        None => Err(process::exec(Command::new(&program).args(&args.mode))),
        Some(lane) => run_in_guest(lane, &program, &Vec::from_iter(args.mode.iter().map(String::as_str))),
    }
}

/// Builds the model's programs and netd's, unless `NETD_BIN_DIR` has them. Returns their folder.
pub(crate) fn programs() -> anyhow::Result<PathBuf> {
    match build::given_programs()? {
        Some(folder) => Ok(folder),
        None => build::programs(Profile::Debug, &[build::WITHOUT_DOCKER, PROGRAMS].concat()),
    }
}

fn run_in_guest(lane: Lane, program: &Path, words: &[&str]) -> anyhow::Result<()> {
    let mut print = |line: &str| println!("{line}");
    let status = match lane {
        Lane::Ipvs => {
            packages::ensure(packages::IPVS)?;
            test_kernels::ipvs::run_program(program, words, GUEST_LIMIT, &mut print)?
        }
        Lane::Kernel61 => test_kernels::run_debug_program(program, words, GUEST_LIMIT, &mut print)?,
    };
    ensure!(status == 0, "the model's run in the guest ended with {status}");
    Ok(())
}

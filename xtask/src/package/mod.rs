//! `cargo xtask package`: builds static programs, and packs them as a .deb, an .rpm and a tarball.

mod formats;
mod publisher;
mod tree;

use std::fs;
use std::path::{Path, PathBuf, absolute};

use nix::sys::stat::{Mode, umask};

use crate::arch::Arch;
use crate::{build, cross, packages, shipped};
pub(crate) use formats::{Packed, Packing};
pub(crate) use publisher::{Contact, Url};
pub(crate) use tree::{PROGRAMS, files};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The shell functions that refuse an upgrade, for the scripts that run before any file is installed.
pub(crate) const CHECK_UPGRADE: &str = include_str!("../../../dist/check-upgrade.sh");

#[derive(clap::Args)]
pub struct Args {
    /// The hosts' architecture [default: this machine's]
    #[arg(long, value_enum)]
    arch: Option<Arch>,
    /// Pack the programs in this folder, and build none.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Folder for the packages [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Compress less.
    #[arg(long)]
    fast: bool,
    /// Build with link-time optimisation, as for a release. That takes nearly twice as long.
    #[arg(long, conflicts_with = "programs")]
    optimised: bool,
}

/// Packs the programs of a folder with little compression.
pub(crate) fn pack_quickly(programs: PathBuf, out: &Path) -> anyhow::Result<()> {
    run(&Args {
        arch: None,
        programs: Some(programs),
        out: Some(out.to_owned()),
        fast: true,
        optimised: false,
    })
}

/// Builds the packages for `arch` with little compression.
pub(crate) fn build_quickly(arch: Arch, out: &Path) -> anyhow::Result<()> {
    run(&Args {
        arch: Some(arch),
        programs: None,
        out: Some(out.to_owned()),
        fast: true,
        optimised: false,
    })
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let arch = args.arch.map_or_else(Arch::of_this_machine, Ok)?;
    packages::ensure(packages::PACKAGING)?;
    let programs = match &args.programs {
        Some(folder) => folder.clone(),
        None => shipped::programs(&PROGRAMS, arch, shipped::choose_profile(args.optimised))?,
    };

    let packed = pack(&Packing {
        arch,
        programs: &programs,
        out: &absolute(args.out.clone().unwrap_or(build::target_dir()?.join("dist")))?,
        fast: args.fast,
        contact: None,
        documents: &[],
    })?;
    for file in [packed.deb, packed.rpm, packed.tarball] {
        println!("{} ({} MiB)", file.display(), fs::metadata(&file)?.len() >> 20);
    }
    Ok(())
}

/// Packs programs that are built already. [`packages::PACKAGING`] must be installed.
pub(crate) fn pack(packing: &Packing<'_>) -> anyhow::Result<Packed> {
    cross::ensure_binutils(packing.arch)?;
    let cargo_deb = build::tool("cargo-deb", "3.8.0")?;
    let scratch = packing.out.join(".netd-scratch");
    let _ = fs::remove_dir_all(&scratch);
    set_umask();

    let packed = packing.pack_all(&scratch, &cargo_deb)?;
    fs::remove_dir_all(&scratch)?;
    Ok(packed)
}

/// Lets everybody read the files that this process writes. Packages take their modes from those files.
pub(crate) fn set_umask() {
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
}

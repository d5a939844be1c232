//! `cargo xtask package`: builds static programs, and packs them as a .deb, an .rpm and a tarball.

mod formats;
mod tree;

use std::fs;
use std::path::{Path, PathBuf, absolute};

use nix::sys::stat::{Mode, umask};

use crate::arch::Arch;
use crate::{build, cross, packages};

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
    cross::ensure_binutils(arch)?;
    let cargo_deb = build::tool("cargo-deb", "3.8.0")?;
    let programs = match &args.programs {
        Some(folder) => folder.clone(),
        None => crate::shipped::programs(&tree::PROGRAMS, arch, crate::shipped::choose_profile(args.optimised))?,
    };
    let out = absolute(args.out.clone().unwrap_or(build::target_dir()?.join("dist")))?;
    let scratch = out.join(".netd-scratch");
    let _ = fs::remove_dir_all(&scratch);
    // The packages take their modes from the files.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let packer = formats::Packer {
        arch,
        programs: &programs,
        scratch: &scratch,
        out: &out,
        fast: args.fast,
    };
    for file in packer.pack_all(&cargo_deb)? {
        println!("{} ({} MiB)", file.display(), fs::metadata(&file)?.len() >> 20);
    }
    Ok(fs::remove_dir_all(&scratch)?)
}

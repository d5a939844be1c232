//! `cargo xtask package`: builds static programs, and packs them as a .deb, an .rpm and a tarball.

mod formats;
mod tree;

use std::fs;
use std::path::{PathBuf, absolute};
use std::process::Command;

use anyhow::{Context, ensure};
use nix::sys::stat::{Mode, umask};

use crate::{build, packages};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Pack the programs in this folder, and build none.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Folder for the packages [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Compress less.
    #[arg(long)]
    fast: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    packages::ensure(packages::PACKAGING)?;
    let cargo_deb = cargo_deb()?;
    let programs = args.programs.clone().map_or_else(build_static, Ok)?;
    let out = absolute(args.out.clone().unwrap_or(build::target_dir()?.join("dist")))?;
    let scratch = out.join(".netd-scratch");
    let _ = fs::remove_dir_all(&scratch);
    // The packages take their modes from the files.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let packer = formats::Packer {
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

fn build_static() -> anyhow::Result<PathBuf> {
    // With --target, the flags do not reach procedural macros, which cannot be static.
    let target = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    succeed(
        build::cargo()
            .args(["build", "--locked", "--release", "--target", &target])
            .args(tree::PROGRAMS.iter().flat_map(|program| ["--bin", program]))
            .env("RUSTFLAGS", format!("{flags} -C target-feature=+crt-static")),
    )?;
    Ok(build::target_dir()?.join(target).join("release"))
}

/// Finds cargo-deb in PATH, or installs it below the target directory.
fn cargo_deb() -> anyhow::Result<PathBuf> {
    let root = build::target_dir()?.join("tools");
    let program = packages::program("cargo-deb").unwrap_or_else(|_| root.join("bin/cargo-deb"));
    if !program.exists() {
        // Unoptimised, it builds in a fraction of the time. The system's programs compress for it.
        let install = ["install", "--locked", "--debug", "cargo-deb@3.8.0", "--root"];
        succeed(build::cargo().args(install).arg(root))?;
    }
    Ok(program)
}

fn succeed(cargo: &mut Command) -> anyhow::Result<()> {
    let status = cargo.status().context("running cargo")?;
    ensure!(status.success(), "cargo failed ({status}); see its output above");
    Ok(())
}

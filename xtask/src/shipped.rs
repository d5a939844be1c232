//! Builds programs as the packages have them: static, and in the profile `dist` or `optimised`.

use std::path::PathBuf;

use crate::arch::Arch;
use crate::build::{Profile, WORKSPACE, cargo};
use crate::cross;
use crate::process::succeed;

/// The profile for the flag `--optimised`.
pub(crate) fn choose_profile(is_optimised: bool) -> Profile {
    if is_optimised {
        Profile::Optimised
    } else {
        Profile::Dist
    }
}

/// Builds programs and returns their directory.
pub(crate) fn programs(programs: &[&str], arch: Arch, profile: Profile) -> anyhow::Result<PathBuf> {
    programs_and_examples(programs, &[], arch, profile)
}

/// Like [`programs`], and also builds examples into the subdirectory `examples`.
pub(crate) fn programs_and_examples(
    programs: &[&str],
    examples: &[&str],
    arch: Arch,
    profile: Profile,
) -> anyhow::Result<PathBuf> {
    // With --target, the flags do not reach procedural macros, which cannot be static.
    let target = arch.rust_target();
    let mut flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    if arch == Arch::Arm64 {
        // The static glibc reaches only 4,096 entries of the GOT, and position-independent code fills them. Rust makes
        // no static PIE for this target, so the flag costs no randomisation.
        flags += " -C relocation-model=static";
    }
    let target_dir = profile.target_dir()?;
    let mut cargo = cargo();
    cross::set_toolchain(&mut cargo, arch)?;
    succeed(
        cargo
            .args(["build", "--locked", "--profile", profile.name()])
            .args(WORKSPACE)
            .args(["--target", &target, "--target-dir"])
            .arg(&target_dir)
            .args(programs.iter().flat_map(|program| ["--bin", program]))
            .args(examples.iter().flat_map(|example| ["--example", example]))
            .env("RUSTFLAGS", format!("{flags} -C target-feature=+crt-static")),
    )?;
    Ok(target_dir.join(target).join(profile.folder()))
}

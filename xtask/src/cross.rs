//! Builds and runs programs for another architecture than this machine's.
//!
//! It uses rustup's target if that is installed. Otherwise it unpacks Debian 12's Rust into `target/lanes`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::arch::Arch;
use crate::cache;
use crate::packages::{self, Apt};
use crate::process::output;

/// The suite of Debian with a Rust that is new enough for netd.
const SUITE: &str = "bookworm-security";
const STANDARD_LIBRARY: &str = "libstd-rust-web-dev";
const RUSTC_LAUNCHER: &str = r#"#!/bin/sh
usr=${0%/*}/usr
LD_LIBRARY_PATH=$usr/lib/$(uname -m)-linux-gnu exec "$usr/bin/rustc" --sysroot "$usr" "$@"
"#;

/// Installs the linker and `strip` for `arch`.
pub(crate) fn ensure_binutils(arch: Arch) -> anyhow::Result<()> {
    if arch.is_native() {
        return Ok(());
    }
    ensure!(
        arch == Arch::Arm64,
        "programs for x86-64 are built on x86-64 alone; leave out --arch"
    );
    packages::ensure(packages::CROSS_ARM64)
}

/// Gives `cargo` a compiler and a linker for `arch`.
pub(crate) fn set_toolchain(cargo: &mut Command, arch: Arch) -> anyhow::Result<()> {
    if arch.is_native() {
        return Ok(());
    }
    ensure_binutils(arch)?;
    let target = arch.rust_target();
    let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
    cargo.env(linker, arch.gnu_tool("gcc"));
    let libraries = output(Command::new("rustc").args(["--print", "target-libdir", "--target", &target]))?;
    if !Path::new(libraries.trim()).is_dir() {
        let rustc = debians_rustc(arch)
            .with_context(|| format!("fetching Debian's Rust for {target}\n  try: rustup target add {target}"))?;
        cargo.env("RUSTC", rustc);
    }
    Ok(())
}

/// Unpacks the compiler too, because a standard library fits only the compiler that built it.
fn debians_rustc(arch: Arch) -> anyhow::Result<PathBuf> {
    let root = cache::folder(&format!("rust-{}", arch.debian()), |root| {
        let native = Apt::bare(&["bookworm", SUITE], Arch::of_this_machine()?, &root.join("apt-native"))?;
        let mut compiler = native.missing_for(&["rustc-web"])?;
        // This machine's own C library and C compiler serve.
        compiler.retain(|name| {
            ["rust", "llvm", "libz3", "libedit", "libxml2"]
                .iter()
                .any(|part| name.contains(part))
        });
        native.unpack(&Vec::from_iter(compiler.iter().map(String::as_str)), root)?;
        Apt::bare(&["bookworm", SUITE], arch, &root.join("apt-foreign"))?.unpack(&[STANDARD_LIBRARY], root)?;
        fs::write(root.join("rustc"), RUSTC_LAUNCHER)?;
        Ok(fs::set_permissions(
            root.join("rustc"),
            fs::Permissions::from_mode(0o755),
        )?)
    })?;
    Ok(root.join("rustc"))
}

/// A command that runs a program of `arch` on this machine.
pub(crate) fn command(arch: Arch, program: &Path) -> anyhow::Result<Command> {
    if arch.is_native() {
        return Ok(Command::new(program));
    }
    // Installing the package would register its emulators with this machine's kernel.
    let root = cache::folder("qemu-user", |root| {
        Apt::bare(&["bookworm"], Arch::of_this_machine()?, &root.join("apt"))?.unpack(&["qemu-user-static"], root)
    })?;
    let mut emulator = Command::new(root.join(format!("usr/bin/qemu-{}-static", arch.machine())));
    emulator
        .args(["-L", &format!("/usr/{}-linux-gnu", arch.machine())])
        .arg(program);
    Ok(emulator)
}

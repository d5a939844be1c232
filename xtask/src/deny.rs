//! `cargo xtask deny`: checks the dependencies against the licences and bans of `deny.toml`.

use std::path::PathBuf;
use std::process::Command;

use crate::process;
use crate::process::output;
use crate::{build, packages};

const VERSION: &str = "0.19.0";

pub fn run() -> anyhow::Result<()> {
    process::succeed(
        Command::new(cargo_deny()?)
            .args(["--locked", "--log-level", "error", "check", "licenses", "bans"])
            .current_dir(build::root()),
    )
}

/// Takes conda-forge's build where micromamba exists, because compiling cargo-deny takes minutes.
fn cargo_deny() -> anyhow::Result<PathBuf> {
    let prefix = build::target_dir()?.join("tools/conda");
    let program = prefix.join("bin/cargo-deny");
    if !program.exists()
        && packages::program("cargo-deny").is_err()
        && let Ok(micromamba) = packages::program("micromamba")
    {
        let create = ["create", "-y", "-c", "conda-forge", "-p"];
        let package = format!("cargo-deny={VERSION}");
        if let Err(error) = output(Command::new(micromamba).args(create).arg(prefix).arg(package)) {
            eprintln!("compiling cargo-deny instead: {error:#}");
        }
    }
    if program.exists() {
        return Ok(program);
    }
    build::tool("cargo-deny", VERSION)
}

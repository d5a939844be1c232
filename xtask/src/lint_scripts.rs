//! `cargo xtask lint-scripts`: checks GitHub's workflows with actionlint, and a release's `install.sh` with ShellCheck.

use std::process::Command;

use crate::{build, packages, process, tools};

pub fn run() -> anyhow::Result<()> {
    packages::ensure(packages::SHELLCHECK)?;
    process::succeed(
        Command::new("shellcheck")
            .args(["--shell=sh", "dist/release/install.sh", "dist/check-upgrade.sh"])
            .current_dir(build::root()),
    )?;

    let prefix = build::target_dir()?.join("tools/actionlint");
    let actionlint = prefix.join("bin/actionlint");
    if !actionlint.exists() {
        tools::from_conda_forge("actionlint", "1.7", &prefix)?;
    }
    process::succeed(Command::new(actionlint).current_dir(build::root()))
}

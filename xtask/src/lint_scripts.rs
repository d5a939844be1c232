//! `cargo xtask lint-scripts`: checks the two kinds of scripts that run on other people's machines. actionlint checks
//! GitHub's workflows, and ShellCheck a release's `install.sh`.

use std::process::Command;

use crate::{build, packages, process, tools};

pub fn run() -> anyhow::Result<()> {
    packages::ensure(packages::SHELLCHECK)?;
    process::succeed(
        Command::new("shellcheck")
            .arg("dist/release/install.sh")
            .current_dir(build::root()),
    )?;

    let prefix = build::target_dir()?.join("tools/actionlint");
    let actionlint = prefix.join("bin/actionlint");
    if !actionlint.exists() {
        tools::from_conda_forge("actionlint", "1.7", &prefix)?;
    }
    process::succeed(Command::new(actionlint).current_dir(build::root()))
}

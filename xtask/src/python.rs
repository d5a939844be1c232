//! `cargo xtask python`: lints the repository's Python with pyflakes, and checks its types by the rules of `mypy.ini`.

use std::process::Command;

use anyhow::ensure;

use crate::{build, packages, process};

pub fn run() -> anyhow::Result<()> {
    packages::ensure(packages::PYTHON_CHECKS)?;
    let files = list_python_files()?;

    process::succeed(Command::new("pyflakes3").args(&files).current_dir(build::root()))?;
    process::succeed(
        Command::new("mypy")
            .arg("--cache-dir")
            .arg(build::target_dir()?.join("mypy"))
            .args(&files)
            .current_dir(build::root()),
    )
}

/// Lists the tracked files, and the new ones that git does not ignore, relative to the repository's root.
fn list_python_files() -> anyhow::Result<Vec<String>> {
    let listing = process::output(
        Command::new("git")
            .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.py"])
            .current_dir(build::root()),
    )?;

    // git lists a deleted file until the deletion is staged.
    let files: Vec<String> = listing
        .split_terminator('\0')
        .filter(|file| build::root().join(file).exists())
        .map(str::to_owned)
        .collect();

    // Without files, pyflakes would wait for its standard input.
    ensure!(!files.is_empty(), "git lists no Python in {}", build::root().display());
    Ok(files)
}

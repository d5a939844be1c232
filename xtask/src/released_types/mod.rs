//! `cargo xtask released-types`: holds `netd-client` and `netd-model` to the interface of each release.
//!
//! docs/design/released-types.md has the rules.
//!
//! Cargo searches a git repository for a package with the version that a dependency names. So `clients/rust/releases`
//! has both packages for each older release, outside the workspace. Their dependencies on each other name a version
//! too, because cargo ignores `path` inside a git repository. From 0.3 on they re-export the current packages. The
//! model of 0.2 has its own source of the types that 0.3 changed, and its client compiles the current source so that
//! its `User-Agent` says 0.2.
//!
//! Each release's directory has a generated program, `interface.rs`. It imports every public path, matches every struct
//! and enum completely, calls every function, and requires every trait implementation. The check commits the working
//! tree's packages to a repository in `target/released-types`, and compiles each program with a git dependency on that
//! repository. It needs no git history, and only the stable compiler. Freezing a release reads rustdoc's unstable JSON,
//! as Rust 1.95 writes it.

mod freeze;
mod interface;
mod programs;
mod readers;
mod syntax;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::build;
use crate::suite::Suite;

/// Has a folder for each frozen release.
const RELEASES: &str = "clients/rust/releases";

#[derive(clap::Args)]
pub struct Args {
    /// Record the interface of the release at this git revision instead.
    #[arg(long, value_name = "REV")]
    freeze: Option<String>,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    match &args.freeze {
        Some(revision) => freeze::run(revision),
        None => programs::check_interfaces(),
    }
}

/// Builds the programs of the story `released_clients`, if it is among `stories`.
pub(crate) fn build_readers_for(stories: &[Suite]) -> anyhow::Result<()> {
    if stories.iter().any(|story| story.name == "released_clients") {
        programs::build_readers()?;
    }
    Ok(())
}

/// `release` is a major and a minor version, such as `0.3`.
fn folder_of(release: &str) -> PathBuf {
    build::root().join(RELEASES).join(release)
}

/// Holds the generated programs, and their common build.
fn build_folder() -> anyhow::Result<PathBuf> {
    Ok(build::target_dir()?.join("released-types"))
}

fn read(file: &Path) -> anyhow::Result<String> {
    fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))
}

/// Leaves an equal file alone, so that cargo does not compile it again.
fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    if read(file).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let made = file.parent().map_or(Ok(()), fs::create_dir_all);
    made.and_then(|()| fs::write(file, text))
        .with_context(|| format!("writing {}", file.display()))
}

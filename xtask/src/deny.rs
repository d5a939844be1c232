//! `cargo xtask deny`: checks the dependencies against the licences and bans of `deny.toml`, and against advisories.
//!
//! The advisories are in a git repository. This command contacts only a source that it is given, because many machines
//! that build netd reach nothing but a package mirror. Without a source, it says that it has not checked them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::process;
use crate::process::output;
use crate::{build, packages};

const VERSION: &str = "0.19.0";
const RUSTSEC: &str = "https://github.com/rustsec/advisory-db";
/// Where this version of cargo-deny looks for RustSec's repository: `db-path` of `deny.toml`, and a hash of the URL.
const CHECKOUT: &str = "target/advisories/advisory-db-3157b0e258782691";

#[derive(clap::Args)]
pub struct Args {
    /// Also check the advisories of RustSec's git repository, or of its mirror at this URL or path.
    #[arg(long, value_name = "SOURCE", env = "NETD_ADVISORIES", num_args = 0..=1, default_missing_value = RUSTSEC)]
    advisories: Option<String>,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let cargo_deny = cargo_deny()?;
    check(&cargo_deny, &["licenses", "bans"])?;

    let Some(source) = &args.advisories else {
        println!("NOT CHECKED: advisories, which need RustSec's database; try: cargo xtask deny --advisories");
        return Ok(());
    };
    let date = clone_advisories(source)
        .with_context(|| format!("the advisories are not checked, because {source} cannot be had"))?;
    println!("the last commit of {source} is from {date}");
    check(&cargo_deny, &["--disable-fetch", "advisories"])
}

fn check(cargo_deny: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    process::succeed(
        Command::new(cargo_deny)
            .args(["--locked", "--log-level", "error", "check"])
            .args(arguments)
            .current_dir(build::root()),
    )
}

/// Replaces the checkout by the newest state of `source`, and returns the date of its last commit.
fn clone_advisories(source: &str) -> anyhow::Result<String> {
    let checkout = build::root().join(CHECKOUT);
    let _ = fs::remove_dir_all(&checkout);
    output(
        Command::new("git")
            .args(["clone", "--depth=1", "--", source])
            .arg(&checkout),
    )?;

    let last_commit = ["log", "-1", "--format=%cs"];
    let date = output(Command::new("git").args(last_commit).current_dir(checkout))?;
    Ok(date.trim().to_owned())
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

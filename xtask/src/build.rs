//! Builds the binaries for the demo, tests and benchmarks.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use crate::packages;
use crate::process::{at_low_priority, succeed};

/// The packages that a build selects.
///
/// With the whole workspace, a dependency has the same features whichever programs are built, so it compiles once.
/// `netd-all` only repeats the programs of other packages.
pub(crate) const WORKSPACE: &[&str] = &["--workspace", "--exclude=netd-all"];

/// The lab's own programs.
pub const LAB: &[&str] = &["lab-anchor", "lab-tool"];
/// The programs of a lab whose tasks are processes.
pub const WITHOUT_DOCKER: &[&str] = &["lab-anchor", "lab-tool", "netd", "netctl", "netd-run"];
/// The lab's programs and netd's.
pub const ALL: &[&str] = &[
    "lab-anchor",
    "lab-tool",
    "netd",
    "netd-cni",
    "netd-docker-api",
    "netd-docker-driver",
    "netctl",
    "netd-run",
    "netd-runc",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// Unoptimised, with debug assertions.
    Debug,
    Release,
    /// Like `Release`, with the hot libraries optimised for speed. For packages and benchmarks.
    Dist,
    /// Like `Dist`, with link-time optimisation. For releases.
    Optimised,
}

impl Profile {
    /// As in `Cargo.toml`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Profile::Debug => "dev",
            Profile::Release => "release",
            Profile::Dist => "dist",
            Profile::Optimised => "optimised",
        }
    }

    /// Its folder in a target directory.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            Profile::Debug => "debug",
            other => other.name(),
        }
    }

    /// The target directory of its builds.
    pub(crate) fn target_dir(self) -> anyhow::Result<PathBuf> {
        match self {
            // `target/dist` is the folder of the packages.
            Profile::Dist | Profile::Optimised => Ok(target_dir()?.join("shipped")),
            _ => target_dir(),
        }
    }

    /// The directory of its programs.
    pub(crate) fn output(self) -> anyhow::Result<PathBuf> {
        Ok(self.target_dir()?.join(self.folder()))
    }
}

/// The folder of the workspace.
pub(crate) fn root() -> &'static Path {
    // xtask is run from its own checkout: cargo has just built it there.
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// git, in the workspace.
pub(crate) fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(root());
    git
}

/// The path of this program, to run it again. cargo may have rebuilt it meanwhile from the same sources.
pub fn this() -> anyhow::Result<PathBuf> {
    let file = std::env::current_exe().context("asking for this program's path")?;
    let text = file.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map_or(file.clone(), PathBuf::from))
}

/// cargo, as the toolchain that runs us.
pub(crate) fn cargo() -> Command {
    in_workspace(Command::new(cargo_program()))
}

pub(crate) fn cargo_at_low_priority() -> Command {
    in_workspace(at_low_priority(cargo_program()))
}

fn cargo_program() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

fn in_workspace(mut command: Command) -> Command {
    command.current_dir(root());
    // Remove cargo's package variables. Build scripts such as ring's watch them, and would rebuild on each switch
    // between `cargo` and `cargo xtask`.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name.as_ref());
        }
    }
    command
}

/// Builds programs and returns their directory.
pub(crate) fn programs(profile: Profile, programs: &[&str]) -> anyhow::Result<PathBuf> {
    succeed(
        cargo()
            .args(["build", "--locked", "--profile", profile.name()])
            .args(WORKSPACE)
            .arg("--target-dir")
            .arg(profile.target_dir()?)
            .args(programs.iter().flat_map(|program| ["--bin", program])),
    )?;
    profile.output()
}

/// The folder that `NETD_BIN_DIR` names. Stories then run its programs, such as the packaged ones.
pub(crate) fn given_programs() -> anyhow::Result<Option<PathBuf>> {
    let Some(folder) = std::env::var_os("NETD_BIN_DIR").map(PathBuf::from) else {
        return Ok(None);
    };
    let folder = folder
        .canonicalize()
        .with_context(|| format!("opening NETD_BIN_DIR={}", folder.display()))?;
    Ok(Some(folder))
}

/// Like [`given_programs`], but the folder must have all programs that stories run.
fn given_programs_for_stories() -> anyhow::Result<Option<PathBuf>> {
    let Some(folder) = given_programs()? else {
        return Ok(None);
    };
    if let Some(missing) = ALL.iter().find(|program| !folder.join(program).exists()) {
        bail!(
            "NETD_BIN_DIR={} lacks the program {missing}; hint: cargo xtask package builds netd's programs in target/shipped, and cargo xtask bench adds the lab's",
            folder.display()
        );
    }
    eprintln!(
        "the stories run the programs in NETD_BIN_DIR={}, which this run does not rebuild",
        folder.display()
    );
    Ok(Some(folder))
}

/// The folder of the programs for most stories. Building the stories has built the debug programs.
pub(crate) fn programs_for_stories() -> anyhow::Result<PathBuf> {
    given_programs_for_stories()?.map_or_else(|| Profile::Debug.output(), Ok)
}

/// The folder of the programs for stories whose hosts are too slow or too many for debug programs.
pub(crate) fn optimised_programs_for_stories() -> anyhow::Result<PathBuf> {
    given_programs_for_stories()?.map_or_else(|| programs(Profile::Release, ALL), Ok)
}

/// Finds a program in PATH, or installs the crate of that name below the target directory.
pub(crate) fn tool(name: &str, version: &str) -> anyhow::Result<PathBuf> {
    let root = target_dir()?.join("tools");
    let program = packages::program(name).unwrap_or_else(|_| root.join("bin").join(name));
    if !program.exists() {
        // Unoptimised, it builds in a fraction of the time.
        let install = ["install", "--locked", "--debug", &format!("{name}@{version}"), "--root"];
        succeed(cargo().args(install).arg(root))?;
    }
    Ok(program)
}

/// Cargo's target directory, which settings or the environment may have moved.
pub fn target_dir() -> anyhow::Result<PathBuf> {
    let out = cargo()
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .output()
        .context("running cargo metadata")?;
    let seen: serde_json::Value = serde_json::from_slice(&out.stdout).context("reading cargo metadata")?;
    Ok(PathBuf::from(
        seen["target_directory"]
            .as_str()
            .context("cargo metadata names no target folder")?,
    ))
}

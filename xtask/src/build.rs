//! Builds the binaries for the demo, tests and benchmarks.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

/// A package and the programs that it brings.
pub(crate) type Programs = (&'static str, &'static [&'static str]);

/// The lab's own programs.
pub(crate) const LAB: &[Programs] = &[("lab", &["lab-anchor", "lab-tool"])];
/// The lab's programs and netd's.
pub(crate) const ALL: &[Programs] = &[
    ("lab", &["lab-anchor", "lab-tool"]),
    ("netd", &["netd"]),
    ("netd-docker-api", &["netd-docker-api"]),
    ("netd-docker-driver", &["netd-docker-driver"]),
    ("netctl", &["netctl"]),
    ("netd-run", &["netd-run", "netd-runc"]),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Unoptimised, with debug assertions.
    Debug,
    Release,
}

impl Profile {
    /// Its folder in the target directory.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            Profile::Debug => "debug",
            Profile::Release => "release",
        }
    }
}

/// The folder of the workspace.
pub(crate) fn root() -> &'static Path {
    // xtask is run from its own checkout: cargo has just built it there.
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// The path of this program, to run it again. cargo may have rebuilt it meanwhile from the same sources.
pub(crate) fn this() -> anyhow::Result<PathBuf> {
    let file = std::env::current_exe().context("asking for this program's path")?;
    let text = file.to_string_lossy();
    Ok(text.strip_suffix(" (deleted)").map_or(file.clone(), PathBuf::from))
}

/// cargo, as the toolchain that runs us.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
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
pub(crate) fn programs(profile: Profile, wanted: &[Programs]) -> anyhow::Result<PathBuf> {
    programs_with(profile, wanted, &[])
}

/// Like [`programs`], with features.
pub(crate) fn programs_with(profile: Profile, wanted: &[Programs], features: &[&str]) -> anyhow::Result<PathBuf> {
    match features {
        [] => built(profile, wanted, &[]),
        _ => built(profile, wanted, &["--features", &features.join(",")]),
    }
}

/// Like [`programs`], and also builds examples into the subdirectory `examples`.
pub(crate) fn programs_and_examples(
    profile: Profile,
    wanted: &[Programs],
    examples: &[&str],
) -> anyhow::Result<PathBuf> {
    let examples = examples.iter().flat_map(|example| ["--example", example]);
    let more: Vec<&str> = std::iter::once("--bins").chain(examples).collect();
    built(profile, wanted, &more)
}

fn built(profile: Profile, wanted: &[Programs], more: &[&str]) -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.arg("build").arg("--locked").args(more);
    for (package, _) in wanted {
        command.args(["-p", package]);
    }
    if profile == Profile::Release {
        command.arg("--release");
    }
    let status = command.status().context("running cargo build")?;
    if !status.success() {
        bail!("cargo build failed ({status}); see the output above");
    }
    let dir = target_dir()?.join(profile.folder());
    for program in wanted.iter().flat_map(|(_, programs)| *programs) {
        if !dir.join(program).is_file() {
            bail!("cargo build left no {program} in {}", dir.display());
        }
    }
    Ok(dir)
}

/// Cargo's target directory, which settings or the environment may have moved.
pub(crate) fn target_dir() -> anyhow::Result<PathBuf> {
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

//! `--old-release REV`: builds a git revision, and runs the story `two_releases` with its programs.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use lab::{Engine, Tool};

use crate::build::{self, Profile, git};
use crate::suite::{self, Suite};
use crate::test_kernels::ipvs;
use crate::{engines, packages, process, tools};

const STORY: &str = "two_releases";
/// Part of the names of its tests that need Docker, Caddy and the databases.
const WITH_CONTAINERS: &str = "::containers::";
/// cargo's arguments for the programs of a node.
pub const PROGRAMS: &[&str] = &["--bin", "netd", "--bin", "netctl", "--bin", "netd-run"];

pub(crate) fn test(revision: &str, filter: Option<&str>) -> anyhow::Result<()> {
    let story = matching(&suite::stories()?, filter)?;
    let mut programs = PROGRAMS.to_vec();
    if story.select(|test| test.contains(WITH_CONTAINERS)).is_some() {
        packages::ensure(&[packages::POSTGRESQL, packages::REDIS])?;
        engines::ensure(&Engine::ALL)?;
        tools::ensure(Tool::Caddy)?;
        programs.extend(["--bin", "netd-runc"]);
    }
    let old = build_targets(revision, Profile::Debug, &programs)?;
    process::succeed(
        Command::new(&story.program)
            .args(["--ignored", "--test-threads=1", "--exact"])
            .args(story.tests.iter().map(|test| &test.name))
            .env("NETD_BIN_DIR", build::programs_for_stories()?)
            .env("NETD_OLD_BIN_DIR", old),
    )
}

/// The same on the IPVS data path, in User-Mode Linux, which runs no containers.
pub(crate) fn test_with_ipvs(revision: &str, filter: Option<&str>) -> anyhow::Result<()> {
    let story = matching(&suite::stories_alone()?, filter)?
        .select(|test| !test.contains(WITH_CONTAINERS))
        .context("the chosen tests need containers; hint: leave out --lane ipvs")?;
    ipvs::run_with_old_programs(&story, &build_revision(revision, Profile::Release)?)
}

fn matching(stories: &[Suite], filter: Option<&str>) -> anyhow::Result<Suite> {
    let filter = filter.unwrap_or_default();
    let story = suite::named(STORY, stories)?.select(|test| test.contains(filter));
    story.with_context(|| format!("no test of {STORY} has {filter:?} in its name"))
}

/// Returns the folder of the programs. The sources and the build stay in `<target>/releases/<commit>` for the next run.
pub fn build_revision(revision: &str, profile: Profile) -> anyhow::Result<PathBuf> {
    build_targets(revision, profile, PROGRAMS)
}

/// Like [`build_revision`]. `targets` are cargo's arguments that select what to build.
pub fn build_targets(revision: &str, profile: Profile, targets: &[&str]) -> anyhow::Result<PathBuf> {
    let folder = unpack(&commit_of(revision)?)?;
    // Releases up to 0.2 have no profile `dist`, and were packaged from `release`.
    let manifest = std::fs::read_to_string(folder.join("Cargo.toml")).context("reading the revision's Cargo.toml")?;
    let profile = match profile {
        Profile::Dist if !manifest.contains("[profile.dist]") => Profile::Release,
        other => other,
    };
    process::succeed(
        build::cargo()
            .args(["build", "--locked", "--target-dir", "target"])
            .args(["--profile", profile.name()])
            .args(targets)
            .current_dir(&folder),
    )?;
    Ok(folder.join("target").join(profile.folder()))
}

/// Builds the packages of a revision with its own xtask, unless they exist. Returns their folder.
pub(crate) fn build_packages(revision: &str) -> anyhow::Result<PathBuf> {
    let folder = unpack(&commit_of(revision)?)?;
    let packages = folder.join("packages");
    if !packages.is_dir() {
        let unfinished = folder.join("target/dist");
        process::succeed(
            build::cargo()
                .args(["xtask", "package", "--fast"])
                .env("CARGO_TARGET_DIR", folder.join("target"))
                .current_dir(&folder),
        )?;
        std::fs::rename(unfinished, &packages).with_context(|| format!("making {}", packages.display()))?;
    }
    Ok(packages)
}

/// Returns the folder of the commit's sources.
fn unpack(commit: &str) -> anyhow::Result<PathBuf> {
    let folder = build::target_dir()?.join("releases").join(commit);
    std::fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
    // The files get the time of the commit, so unpacking them again causes no new build.
    let archive = folder.join("sources.tar");
    process::succeed(git().args(["archive", commit, "--output"]).arg(&archive))?;
    process::succeed(Command::new("tar").arg("-xf").arg(&archive).current_dir(&folder))?;
    Ok(folder)
}

fn commit_of(revision: &str) -> anyhow::Result<String> {
    let output = git()
        .args([
            "rev-parse",
            "--quiet",
            "--verify",
            "--end-of-options",
            &format!("{revision}^{{commit}}"),
        ])
        .stderr(Stdio::inherit())
        .output()
        .context("running git")?;
    ensure!(
        output.status.success(),
        "git knows no revision {revision}; in a shallow clone, try: git fetch --unshallow"
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

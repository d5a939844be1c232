//! `--old-release REV`: builds a git revision, and runs the story `two_releases` with its programs.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::build::{self, Profile};
use crate::test_kernels::ipvs;
use crate::test_programs::{self, TestProgram};

pub(crate) fn test(revision: &str, filter: Option<&str>) -> anyhow::Result<()> {
    let (story, tests) = story(filter)?;
    let old = build_revision(revision, Profile::Debug)?;
    run(Command::new(&story.path)
        .args(["--ignored", "--test-threads=1", "--exact"])
        .args(tests)
        .env("NETD_BIN_DIR", build::target_dir()?.join("debug"))
        .env("NETD_OLD_BIN_DIR", old))
}

/// The same on the IPVS data path, in User-Mode Linux.
pub(crate) fn test_with_ipvs(revision: &str, filter: Option<&str>) -> anyhow::Result<()> {
    let (story, _) = story(filter)?;
    ipvs::run_with_old_programs(story, filter, &build_revision(revision, Profile::Release)?)
}

/// The story, and those of its tests that match the filter.
fn story(filter: Option<&str>) -> anyhow::Result<(TestProgram, Vec<String>)> {
    let story = test_programs::of("two_releases", test_programs::everything()?)?;
    let filter = filter.unwrap_or_default();
    let tests = story.list(|test| format!("{}::{test}", story.name).contains(filter))?;
    ensure!(!tests.is_empty(), "no test of two_releases has {filter:?} in its name");
    Ok((story, tests))
}

/// Returns the folder of the programs. The sources and the build stay in `<target>/releases/<commit>` for the next run.
pub(crate) fn build_revision(revision: &str, profile: Profile) -> anyhow::Result<PathBuf> {
    let commit = commit_of(revision)?;
    let folder = build::target_dir()?.join("releases").join(&commit);
    std::fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
    // The files get the time of the commit, so unpacking them again causes no new build.
    let archive = folder.join("sources.tar");
    run(git().args(["archive", &commit, "--output"]).arg(&archive))?;
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&folder))?;
    run(build::cargo()
        .args(["build", "--locked", "--target-dir", "target"])
        .args((profile == Profile::Release).then_some("--release"))
        .args(["--bin", "netd", "--bin", "netctl", "--bin", "netd-run"])
        .current_dir(&folder))?;
    Ok(folder.join("target").join(profile.folder()))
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

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(build::root());
    git
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().display().to_string();
    let status = command.status().with_context(|| format!("running {program}"))?;
    ensure!(status.success(), "{program} failed ({status}); see its output above");
    Ok(())
}

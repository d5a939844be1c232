//! The lane `host`: gathers QEMU, the guests' image and the packages for the story `stock_host`, and runs it.
//!
//! mmdebstrap makes each image once, in `/var/cache/netd-lab`. The lane packs release programs, unless
//! `NETD_PACKAGE_DIR` names a directory with a .deb and a tarball. The form `swarm` needs neither. Each form's steps are
//! in the directory of its name below `tests/host`, and those of the default form in `tests/host` itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use super::report::Report;
use crate::build::{self, Profile};
use crate::process::{output, succeed};
use crate::qemu::Qemu;
use crate::{old_release, package, packages, suite};

/// Names a folder with the output of `cargo xtask package`, to use instead of release programs.
pub(super) const PACKAGE_DIR: &str = "NETD_PACKAGE_DIR";

/// The commit of release 0.6, from which the form `release` upgrades.
const PREVIOUS_RELEASE: &str = "c980e5f5";

pub(super) fn run(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    let form = match filter {
        None => "apparmor",
        Some(form @ ("apparmor" | "release" | "selinux" | "setup" | "ssh" | "swarm")) => form,
        Some(other) => {
            bail!(
                "the lane host has no form `{other}`; try: apparmor, which is the default, release, selinux, setup, ssh or swarm"
            )
        }
    };
    ensure!(cfg!(target_arch = "x86_64"), "the lane's guests are for x86-64 alone");
    let inputs = build::target_dir()?.join("tmp/host").join(form);
    let _ = fs::remove_dir_all(&inputs);
    fs::create_dir_all(&inputs).with_context(|| format!("making {}", inputs.display()))?;
    report.prepare("install", || {
        packages::ensure(packages::HOST)?;
        Qemu::get()?.write_launcher(&inputs.join("qemu"))
    })?;
    let image = report.prepare("image", || {
        let script = build::root().join("tests/host/make-image");
        let system = if form == "selinux" { form } else { "apparmor" };
        output(Command::new(script).arg(system).stderr(Stdio::inherit()))
    })?;
    std::os::unix::fs::symlink(image.trim(), inputs.join("image"))?;
    if form == "setup" {
        let archive = report.prepare("database", || {
            output(Command::new(build::root().join("tests/host/make-database")).stderr(Stdio::inherit()))
        })?;
        std::os::unix::fs::symlink(archive.trim(), inputs.join("database.tar"))?;
    }
    // That form records real Swarm, and installs no netd.
    if form != "swarm" {
        report.prepare("package", || copy_packages(&inputs))?;
    }
    if form == "release" {
        report.prepare("release", || make_release(&inputs))?;
        report.prepare("package of the previous release", || {
            let packages = old_release::build_packages(PREVIOUS_RELEASE)?;
            copy_package(&packages, "_amd64.deb", &inputs.join("previous.deb"))
        })?;
    }
    let mut story = suite::named("stock_host", &report.prepare("build", suite::stories)?)?;
    story.tests.retain(|test| test.name.contains(form));
    story.include_ignored = true;
    report.check("steps on two guests", || {
        let sums = story.run(&["--nocapture"], &Profile::Debug.output()?, &mut |line| {
            println!("{line}")
        })?;
        report.count(story.title(), sums);
        ensure!(sums.failed == 0, "a step failed; see its output above");
        Ok(())
    });
    Ok(())
}

fn copy_packages(inputs: &Path) -> anyhow::Result<()> {
    let (given, out) = (
        std::env::var_os(PACKAGE_DIR).map(PathBuf::from),
        inputs.join("packages"),
    );
    if given.is_none() {
        // Debug programs are too slow for emulated CPUs.
        package::pack_quickly(build::programs(Profile::Release, build::ALL)?, &out)?;
    }
    let folder = given.unwrap_or(out);
    // The folder may also hold the packages for arm64.
    copy_package(&folder, "_amd64.deb", &inputs.join("netd.deb"))?;
    copy_package(&folder, "-x86_64-linux.tar.gz", &inputs.join("netd.tar.gz"))
}

fn copy_package(folder: &Path, ending: &str, to: &Path) -> anyhow::Result<()> {
    let entries = fs::read_dir(folder).with_context(|| format!("listing {}", folder.display()))?;
    let mut files = entries.flatten().map(|entry| entry.path());
    let file = files
        .find(|file| file.to_string_lossy().ends_with(ending))
        .with_context(|| format!("{} has no *{ending}; try: cargo xtask package", folder.display()))?;
    fs::copy(&file, to).with_context(|| format!("copying {}", file.display()))?;
    Ok(())
}

/// Makes a release of the programs in the lane's tarball.
fn make_release(inputs: &Path) -> anyhow::Result<()> {
    packages::ensure(packages::RELEASE)?;
    let unpack = [
        "-xf",
        "netd.tar.gz",
        "--strip-components=1",
        "--wildcards",
        "*-linux/bin",
    ];
    output(Command::new("tar").args(unpack).current_dir(inputs))?;
    succeed(
        Command::new(build::root().join("tests/host/make-release"))
            .arg(build::this()?)
            .args([inputs.join("bin"), inputs.join("release")]),
    )
}

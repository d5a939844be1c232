//! The lane `host`: gathers QEMU, the guests' image and the packages for the story `stock_host`, and runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use super::report::Report;
use crate::build::{self, Profile};
use crate::process::output;
use crate::qemu::Qemu;
use crate::{package, packages, suite};

/// Names a folder with the output of `cargo xtask package`, to use instead of release programs.
pub(super) const PACKAGE_DIR: &str = "NETD_PACKAGE_DIR";

pub(super) fn run(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    let form = match filter {
        None => "apparmor",
        Some(form @ ("apparmor" | "selinux" | "setup" | "ssh" | "swarm")) => form,
        Some(other) => {
            bail!(
                "the lane host has no form `{other}`; try: apparmor, which is the default, selinux, setup, ssh or swarm"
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
    for (ending, name) in [("_amd64.deb", "netd.deb"), ("-x86_64-linux.tar.gz", "netd.tar.gz")] {
        let entries = fs::read_dir(&folder).with_context(|| format!("listing {}", folder.display()))?;
        let mut files = entries.flatten().map(|entry| entry.path());
        let file = files
            .find(|file| file.to_string_lossy().ends_with(ending))
            .with_context(|| format!("{} has no *{ending}; try: cargo xtask package", folder.display()))?;
        fs::copy(&file, inputs.join(name)).with_context(|| format!("copying {}", file.display()))?;
    }
    Ok(())
}

//! The lane `host`: gathers QEMU, the guests' image and the .deb for the story `stock_host`, and runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::report::Report;
use crate::build::{self, Profile};
use crate::process::output;
use crate::qemu::Qemu;
use crate::{package, packages, suite};

/// Names a folder with the output of `cargo xtask package`, to use instead of release programs.
const PACKAGE_DIR: &str = "NETD_PACKAGE_DIR";

pub(super) fn run(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    ensure!(
        filter.is_none(),
        "the steps of the lane host build on each other; leave out the filter"
    );
    ensure!(cfg!(target_arch = "x86_64"), "the lane's guests are for x86-64 alone");
    let inputs = build::target_dir()?.join("tmp/host");
    let _ = fs::remove_dir_all(&inputs);
    fs::create_dir_all(&inputs).with_context(|| format!("making {}", inputs.display()))?;
    report.prepare("install", || {
        packages::ensure(packages::HOST)?;
        Qemu::get()?.write_launcher(&inputs.join("qemu"))
    })?;
    let image = report.prepare("image", || {
        output(Command::new(build::root().join("tests/host/make-image")).stderr(Stdio::inherit()))
    })?;
    std::os::unix::fs::symlink(image.trim(), inputs.join("image"))?;
    let deb = report.prepare("package", || deb(&inputs.join("packages")))?;
    fs::copy(&deb, inputs.join("netd.deb")).with_context(|| format!("copying {}", deb.display()))?;
    let mut story = suite::named("stock_host", &report.prepare("build", suite::stories)?)?;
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

fn deb(out: &Path) -> anyhow::Result<PathBuf> {
    let given = std::env::var_os(PACKAGE_DIR).map(PathBuf::from);
    if given.is_none() {
        // Debug programs are too slow for emulated CPUs.
        package::pack_quickly(build::programs(Profile::Release, build::ALL)?, out)?;
    }
    let folder = given.as_deref().unwrap_or(out);
    let entries = fs::read_dir(folder).with_context(|| format!("listing {}", folder.display()))?;
    let mut files = entries.flatten().map(|entry| entry.path());
    files
        .find(|file| file.extension().is_some_and(|extension| extension == "deb"))
        .with_context(|| format!("{} has no .deb; try: cargo xtask package", folder.display()))
}

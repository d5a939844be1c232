//! The lane `arm64`: gathers QEMU, the guest and the packages for the story `arm64`, and runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use super::host::PACKAGE_DIR;
use super::report::Report;
use crate::arch::Arch;
use crate::build::{self, Profile};
use crate::package::VERSION;
use crate::process::output;
use crate::qemu::Qemu;
use crate::{package, packages, suite, test_kernels};

pub(super) fn run(filter: Option<&str>, report: &Report) -> anyhow::Result<()> {
    let inputs = build::target_dir()?.join("tmp/arm64");
    let _ = fs::remove_dir_all(&inputs);
    fs::create_dir_all(&inputs).with_context(|| format!("making {}", inputs.display()))?;
    report.prepare("install", || {
        packages::ensure(&[packages::STORIES, packages::KERNEL61, packages::PACKAGING].concat())?;
        Qemu::of(Arch::Arm64)?.write_launcher(&inputs.join("qemu"))
    })?;
    let given = std::env::var_os(PACKAGE_DIR).map(PathBuf::from);
    if given.is_none() {
        report.prepare("package", || package::build_quickly(Arch::Arm64, &inputs))?;
    }
    let packed = given.as_deref().unwrap_or(&inputs);
    report.check("architecture of the packages", || check_architecture(packed));
    report.prepare("guest", || {
        let tool = crate::shipped::programs(&["lab-tool"], Arch::Arm64, crate::build::Profile::Dist)?.join("lab-tool");
        let tarball = packed.join(format!("netd-{VERSION}-aarch64-linux.tar.gz"));
        test_kernels::arm64::write_guest(&inputs, &[("lab-tool", tool), ("netd.tar.gz", tarball)])
    })?;
    let stories = suite::matching(&report.prepare("build", suite::stories)?, filter);
    let mut story = suite::named("arm64", &stories)?;
    story.include_ignored = true;
    report.check("clusters with a guest", || {
        let options = ["--nocapture", "--test-threads=1"];
        let sums = story.run(&options, &Profile::Debug.output()?, &mut |line| println!("{line}"))?;
        report.count(story.title(), sums);
        ensure!(sums.failed == 0, "a test failed; see its output above");
        Ok(())
    });
    Ok(())
}

/// The guest installs the tarball, which has the same programs.
fn check_architecture(packed: &Path) -> anyhow::Result<()> {
    let (deb, rpm) = (
        packed.join(format!("netd_{VERSION}-1_arm64.deb")),
        packed.join(format!("netd-{VERSION}-1.aarch64.rpm")),
    );
    let of_deb = output(Command::new("dpkg-deb").arg("--field").arg(deb).arg("Architecture"))?;
    let of_rpm = output(
        Command::new("rpm")
            .args(["--query", "--queryformat=%{ARCH}", "--package"])
            .arg(rpm),
    )?;
    ensure!(
        (of_deb.trim(), of_rpm.trim()) == ("arm64", "aarch64"),
        "the .deb is for {of_deb}, the .rpm for {of_rpm}"
    );
    Ok(())
}

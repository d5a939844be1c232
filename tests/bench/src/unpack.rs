//! Unpacks the Debian packages of a contender, whose installation would start a service.

use std::fs;
use std::path::Path;
use std::process::Command;

use xtask::{engines::output, packages::Apt};

/// `packages` are names or patterns. Returns the command prefix that finds their libraries.
pub(super) fn unpack(packages: &[&str], root: &Path) -> anyhow::Result<String> {
    let archives = root.join("archives");
    fs::create_dir_all(&archives)?;
    Apt::default().download(packages, &archives)?;
    for archive in fs::read_dir(&archives)? {
        output(Command::new("dpkg-deb").arg("-x").arg(archive?.path()).arg(root))?;
    }
    let (root, arch) = (root.display(), std::env::consts::ARCH);
    Ok(format!("env LD_LIBRARY_PATH={root}/usr/lib/{arch}-linux-gnu"))
}

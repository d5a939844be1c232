//! Unpacks the Debian packages of a contender, whose installation would start a service.

use std::path::Path;

use xtask::packages::Apt;

/// `packages` are names or patterns. Returns the command prefix that finds their libraries.
pub(super) fn unpack(packages: &[&str], root: &Path) -> anyhow::Result<String> {
    Apt::default().unpack(packages, root)?;
    let (root, arch) = (root.display(), std::env::consts::ARCH);
    Ok(format!("env LD_LIBRARY_PATH={root}/usr/lib/{arch}-linux-gnu"))
}

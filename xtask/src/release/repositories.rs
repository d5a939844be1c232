//! Indexes the folder's packages for apt and for dnf, with the distributions' own tools, and signs the indexes.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;

use super::RELEASES;
use super::signing::Key;
use crate::arch::Arch;
use crate::process::output;

/// The fields of apt's `Release` file. `dist/release/netd.sources` names the same suite and component.
const RELEASE_FIELDS: [&str; 6] = [
    "Origin=netd",
    "Label=netd",
    "Suite=stable",
    "Codename=stable",
    "Components=main",
    "Architectures=amd64 arm64",
];

/// Writes `dists` for apt and `repodata` for dnf into `site`. The old indexes stay until both new ones are signed.
pub(super) fn write(site: &Path, key: &Key, scratch: &Path) -> anyhow::Result<()> {
    index_for_apt(site, key, &scratch.join("dists/stable"))?;
    index_for_dnf(site, key, scratch)?;

    for name in ["dists", "repodata"] {
        let index = site.join(name);
        if index.exists() {
            fs::remove_dir_all(&index).with_context(|| format!("removing {}", index.display()))?;
        }
        fs::rename(scratch.join(name), &index).with_context(|| format!("making {}", index.display()))?;
    }
    Ok(())
}

fn index_for_apt(site: &Path, key: &Key, suite: &Path) -> anyhow::Result<()> {
    for arch in Arch::ALL {
        let list = output(
            Command::new("apt-ftparchive")
                .args(["--arch", arch.debian(), "packages", RELEASES])
                .current_dir(site),
        )?;
        let directory = suite.join(format!("main/binary-{}", arch.debian()));
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("Packages"), list)?;
    }

    let options = RELEASE_FIELDS.map(|field| format!("-oAPT::FTPArchive::Release::{field}"));
    let text = output(Command::new("apt-ftparchive").args(options).arg("release").arg(suite))?;
    let release = suite.join("Release");
    fs::write(&release, text)?;
    key.sign_inline(&release, &suite.join("InRelease"))
}

fn index_for_dnf(site: &Path, key: &Key, out: &Path) -> anyhow::Result<()> {
    output(
        Command::new("createrepo_c")
            .args(["--no-database", "--location-prefix", RELEASES, "--outputdir"])
            .arg(out)
            .arg(site.join(RELEASES)),
    )?;
    let repodata = out.join("repodata");
    key.sign_detached(&repodata.join("repomd.xml"), &repodata.join("repomd.xml.asc"))
}

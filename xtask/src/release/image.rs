//! Makes the image of netctl for CI jobs, as an archive for `docker load`.
//!
//! Debian's packages are only unpacked, so this needs no container engine, and runs no program of the image's
//! architecture.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde_json::json;

use crate::arch::Arch;
use crate::build;
use crate::package::{Packing, VERSION};
use crate::packages::Apt;
use crate::process::output;

const SUITE: &str = "trixie";

const PACKAGES: &[&str] = &[
    // The directory tree, and the accounts, which ssh requires.
    "base-files",
    "base-passwd",
    // CI systems run a job's script with these.
    "bash",
    "coreutils",
    "dash",
    "grep",
    "libc-bin",
    "sed",
    // netctl runs ssh for `--socket ssh://`, and docker for `--build`, `--push` and Compose projects.
    "ca-certificates",
    "docker-buildx",
    "docker-cli",
    "docker-compose",
    "openssh-client",
];

/// The steps of the packages' installation scripts that the image needs. It runs in the image's root directory.
const CONFIGURE: &str = "
    cp usr/share/base-passwd/passwd.master etc/passwd
    cp usr/share/base-passwd/group.master etc/group
    mkdir -p etc/ssl/certs
    cat usr/share/ca-certificates/mozilla/*.crt >etc/ssl/certs/ca-certificates.crt
    rm -rf usr/share/info usr/share/locale usr/share/man
    find usr/share/doc -type f ! -name copyright -delete";

/// A package of Debian in the image.
pub(super) struct DebianPackage {
    pub(super) name: String,
    pub(super) version: String,
}

/// Writes the image `netctl:VERSION` to `file`, and returns the packages that it contains.
pub(super) fn write(file: &Path, packing: &Packing<'_>, scratch: &Path) -> anyhow::Result<Vec<DebianPackage>> {
    let root = scratch.join("root");
    let contents = unpack_debian(packing.arch, &root, scratch)?;
    output(Command::new("sh").args(["-ec", CONFIGURE]).current_dir(&root))?;

    let mut strip = Command::new(packing.arch.gnu_tool("strip"));
    strip.arg(packing.programs.join("netctl"));
    output(strip.arg("-o").arg(root.join("usr/bin/netctl")))?;
    let licences = root.join("usr/share/doc/netd");
    fs::create_dir_all(&licences)?;
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        fs::copy(build::root().join(name), licences.join(name))?;
    }
    for (name, text) in packing.documents {
        fs::write(licences.join(name), text)?;
    }

    let archive = scratch.join("archive");
    write_archive_members(packing.arch, &root, &archive)?;
    let compressor = if packing.fast { "gzip -1" } else { "gzip -9" };
    output(tar(file, &archive).args(["--use-compress-program", compressor]).args([
        "manifest.json",
        "config.json",
        "layer.tar",
    ]))?;
    Ok(contents)
}

/// Unpacks [`PACKAGES`] with their dependencies, and lists them in dpkg's status file, where scanners look.
fn unpack_debian(arch: Arch, root: &Path, scratch: &Path) -> anyhow::Result<Vec<DebianPackage>> {
    let apt = Apt::bare(&[SUITE, &format!("{SUITE}-security")], arch, &scratch.join("apt"))?;
    let names = apt.missing_for(PACKAGES)?;
    let downloads = scratch.join("downloads");
    fs::create_dir_all(&downloads)?;
    apt.download(&Vec::from_iter(names.iter().map(String::as_str)), &downloads)?;

    let mut status = String::new();
    let mut contents = Vec::new();
    for deb in crate::package::files(&downloads)? {
        output(Command::new("dpkg-deb").arg("--extract").arg(&deb).arg(root))?;

        let control = output(Command::new("dpkg-deb").arg("--field").arg(&deb))?;
        status += &format!("{control}Status: install ok installed\n\n");
        let field = |prefix: &str| {
            let value = control.lines().find_map(|line| line.strip_prefix(prefix));
            value.with_context(|| format!("{} lacks `{prefix}`", deb.display()))
        };
        contents.push(DebianPackage {
            name: field("Package: ")?.to_owned(),
            version: field("Version: ")?.to_owned(),
        });
    }

    fs::create_dir_all(root.join("var/lib/dpkg"))?;
    fs::write(root.join("var/lib/dpkg/status"), status)?;
    Ok(contents)
}

/// Writes the single layer, the image's configuration and the manifest, as `docker save` would.
fn write_archive_members(arch: Arch, root: &Path, archive: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(archive)?;
    let layer = archive.join("layer.tar");
    output(tar(&layer, root).arg("."))?;
    let checksum = output(Command::new("sha256sum").arg("layer.tar").current_dir(archive))?;
    let digest = checksum.split(' ').next().unwrap_or_default();
    let created = output(Command::new("date").args(["--utc", "+%FT%TZ"]))?;

    // CI systems start their own shell, so there is no entry point.
    let config = json!({
        "architecture": arch.debian(),
        "os": "linux",
        "created": created.trim(),
        "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"], "Cmd": ["bash"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
    });
    let manifest = json!([{
        "Config": "config.json",
        "RepoTags": [format!("netctl:{VERSION}")],
        "Layers": ["layer.tar"],
    }]);
    fs::write(archive.join("config.json"), config.to_string())?;
    Ok(fs::write(archive.join("manifest.json"), manifest.to_string())?)
}

/// A command that writes `file`, from members in `directory` that the caller adds.
fn tar(file: &Path, directory: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--sort=name", "--create", "--file"]);
    tar.arg(file).current_dir(directory);
    tar
}

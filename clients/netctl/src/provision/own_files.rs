//! Packs this host's own installation of netd, so that a new node can be installed without a package file.
//!
//! The archive has the layout of netd's tarball. Programs and manuals are read from the disk, beside the
//! running netctl. Units and scripts are compiled in.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use netd_util::clock::unix_secs;
use tar::{Builder, EntryType, Header};

use crate::provision::{plan::OwnFiles, release::Release};

const REQUIRED_PROGRAMS: [&str; 4] = ["netd", "netctl", "netd-run", "netd-runc"];
const OPTIONAL_PROGRAMS: [&str; 3] = ["netd-cni", "netd-docker-api", "netd-docker-driver"];
const PLUGIN_LINKS: [&str; 2] = ["lib/cni/netd-cni", "lib/netavark/netd"];

macro_rules! from_dist {
    ($($from:literal => $to:literal,)*) => {
        &[$(($to, include_str!(concat!("../../../../dist/", $from)))),*]
    };
}

/// Files of `dist`, as their path in the archive and their content.
///
/// They cannot be read from the disk: the .deb and the .rpm have other units and no `setup`, and Cargo installs none.
const BUILT_IN: &[(&str, &str)] = from_dist! {
    "setup" => "lib/netd/setup",
    "hooks" => "lib/netd/hooks",
    "config.toml" => "share/netd/config.toml",
    "modules.conf" => "lib/modules-load.d/netd.conf",
    "sysctl.conf" => "lib/sysctl.d/60-netd.conf",
    "sysusers.conf" => "lib/sysusers.d/netd.conf",
    "network-manager.conf" => "lib/NetworkManager/conf.d/60-netd.conf",
    "firewalld/services/netd.xml" => "lib/firewalld/services/netd.xml",
    "firewalld/zones/netd.xml" => "lib/firewalld/zones/netd.xml",
    "systemd/netd.service" => "lib/systemd/system/netd.service",
    "systemd/netd-docker-api.service" => "lib/systemd/system/netd-docker-api.service",
    "systemd/netd-docker-api.socket" => "lib/systemd/system/netd-docker-api.socket",
    "systemd/netd-docker-driver.service" => "lib/systemd/system/netd-docker-driver.service",
    "systemd/netd-run.service" => "lib/systemd/system/netd-run.service",
    "systemd/netd-shutdown.service" => "lib/systemd/system/netd-shutdown.service",
    "systemd/netd-tasks.service" => "lib/systemd/system/netd-tasks.service",
    "systemd/netd-ui.service" => "lib/systemd/system/netd-ui.service",
};

/// Directories below the prefix in which netd has entries beside those of other programs.
const SHARED_DIRECTORIES: [&str; 8] = [
    "share",
    "share/doc",
    "share/man/man1",
    "share/man/man8",
    "share/bash-completion/completions",
    "share/fish/vendor_completions.d",
    "share/zsh/site-functions",
    "share/zsh/vendor-completions",
];

/// Returns the directory of the running program.
pub(crate) fn program_directory() -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name("")
}

/// Describes this host's installation for the planner.
pub(crate) fn observe() -> OwnFiles {
    OwnFiles {
        release: Release::parse(env!("CARGO_PKG_VERSION")),
        arch: std::env::consts::ARCH,
        missing_program: missing_program(),
        has_docker_programs: has_docker_programs(),
    }
}

/// Returns a program that a node needs and this host lacks, as on a laptop with netctl alone.
fn missing_program() -> Option<PathBuf> {
    let programs = REQUIRED_PROGRAMS.map(|name| program_directory().join(name));
    programs.into_iter().find(|path| !path.is_file())
}

/// Whether this host has the programs behind netd's Docker socket. An installation with Cargo may lack them.
fn has_docker_programs() -> bool {
    let programs = ["netd-docker-api", "netd-docker-driver"];
    programs.iter().all(|name| program_directory().join(name).is_file())
}

/// Returns a tar archive. It has nothing of this node's settings or state.
pub(crate) fn pack() -> io::Result<Vec<u8>> {
    let bin = program_directory();
    let mut archive = Archive(Builder::new(Vec::new()));

    let optional = OPTIONAL_PROGRAMS.into_iter().filter(|name| bin.join(name).is_file());
    for name in optional.chain(REQUIRED_PROGRAMS) {
        archive.copy(&bin.join(name), &Path::new("bin").join(name))?;
    }
    if bin.join("netd-cni").is_file() {
        for link in PLUGIN_LINKS {
            archive.link(link, "../../bin/netd-cni")?;
        }
    }

    for (path, text) in BUILT_IN {
        archive.add(Path::new(path), text.as_bytes())?;
    }

    for directory in SHARED_DIRECTORIES {
        let to = PathBuf::from(directory.replace("zsh/vendor-completions", "zsh/site-functions"));
        // Minimal systems install no manuals.
        let entries = fs::read_dir(bin.join("..").join(directory)).into_iter().flatten();
        for entry in entries
            .flatten()
            .filter(|entry| belongs_to_netd(&entry.file_name().to_string_lossy()))
        {
            archive.copy(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    archive.0.into_inner()
}

fn belongs_to_netd(name: &str) -> bool {
    matches!(name.split(['.', '-']).next(), Some("netd" | "netctl" | "_netctl"))
}

struct Archive(Builder<Vec<u8>>);

impl Archive {
    /// Adds a file or a directory tree from the disk, except the files that [`BUILT_IN`] provides.
    fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", from.display()));
        if from.is_dir() {
            for entry in fs::read_dir(from).map_err(with_path)? {
                let name = entry?.file_name();
                self.copy(&from.join(&name), &to.join(name))?;
            }
        } else if !BUILT_IN.iter().any(|(path, _)| to == Path::new(path)) {
            self.add(to, &fs::read(from).map_err(with_path)?)?;
        }
        Ok(())
    }

    fn add(&mut self, path: &Path, content: &[u8]) -> io::Result<()> {
        let is_program = path.starts_with("bin") || path.starts_with("lib/netd");
        let mode = if is_program { 0o755 } else { 0o644 };
        let mut header = header(EntryType::Regular, mode, content.len());
        self.0.append_data(&mut header, Path::new("netd").join(path), content)
    }

    fn link(&mut self, path: &str, target: &str) -> io::Result<()> {
        let mut header = header(EntryType::Symlink, 0o777, 0);
        self.0.append_link(&mut header, Path::new("netd").join(path), target)
    }
}

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(unix_secs());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unit_is_built_in() {
        for unit in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../dist/systemd")).unwrap() {
            let name = unit.unwrap().file_name();
            let is_built_in = BUILT_IN.iter().any(|(path, _)| Path::new(path).ends_with(&name));
            assert!(is_built_in, "add {name:?} to BUILT_IN");
        }
    }

    #[test]
    fn files_of_other_programs_stay_here() {
        assert!(
            ["netd", "netctl-node-add.1.gz", "_netctl"]
                .into_iter()
                .all(belongs_to_netd)
        );
        assert!(!["netdata", "netdevice.7.gz", "inetd"].into_iter().any(belongs_to_netd));
    }
}

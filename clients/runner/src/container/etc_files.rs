//! A container's `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`.
//!
//! Some programs learn their container's id from `/proc/self/mountinfo`, where Docker's versions of these files
//! have a source in `docker/containers/ID`. Ours need such a path too. But the sources must exist before Docker
//! creates the container and reveals the id. So their directory moves there afterwards, and leaves a link behind.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::own_files;
use crate::files;

const ETC: &str = "etc";

/// The files of the container whose directory this wraps.
#[derive(Clone, Copy)]
pub(super) struct EtcFiles<'a>(pub(super) &'a Path);

impl EtcFiles<'_> {
    pub(super) fn hostname(self) -> PathBuf {
        self.0.join(ETC).join("hostname")
    }

    pub(super) fn hosts(self) -> PathBuf {
        self.0.join(ETC).join("hosts")
    }

    /// Returns the path to bind. It is a link, because the file passes to the task's next container, and
    /// [`own_files::retire`] must then be able to disconnect this one.
    pub(super) fn resolv_conf(self) -> PathBuf {
        self.0.join("resolv.conf")
    }

    /// Creates the sources of the binds, unless an interrupted start has done so.
    pub(super) fn create(self, resolv_conf: &Path) -> io::Result<()> {
        let etc = self.0.join(ETC);
        fs::create_dir_all(&etc)?;
        for path in [self.hostname(), self.hosts()] {
            fs::File::options().append(true).create(true).open(path)?;
        }

        let hard_link_path = etc.join("resolv.conf");
        if !hard_link_path.exists() {
            fs::hard_link(resolv_conf, &hard_link_path)?;
        }
        own_files::link(&hard_link_path, &self.resolv_conf())
    }

    /// Writes the texts, and moves the files to the folder of the container's `id`.
    pub(super) fn complete(self, state_dir: &Path, id: &str, hostname: &str, hosts: &str) -> io::Result<()> {
        if id.is_empty() || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(io::Error::other(format!(
                "Docker gave the container the invalid id {id:?}"
            )));
        }

        files::write_in_place(&self.hostname(), &format!("{hostname}\n"))?;
        files::write_in_place(&self.hosts(), hosts)?;
        // Release 0.3 may have created the container, with a bind of this file.
        if self.0.join("hosts").exists() {
            files::write_in_place(&self.0.join("hosts"), hosts)?;
        }

        let etc = self.0.join(ETC);
        let containers = state_dir.join("docker/containers");
        let from = fs::canonicalize(&etc)?;
        let to = containers.join(id);
        if from == to {
            return Ok(());
        }

        fs::create_dir_all(containers)?;
        // An interrupted start may have left the destination or the link.
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        if etc.is_symlink() {
            fs::remove_file(&etc)?;
        }
        fs::rename(from, &to)?;
        symlink(to, etc)
    }

    /// Removes the files. Call it while the container's directory, which has the link to them, still exists.
    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(fs::canonicalize(self.0.join(ETC))?)
    }
}

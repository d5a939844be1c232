//! A container's `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`.
//!
//! Programs find their container's id in `/proc/self/mountinfo`, where these files come from `docker/containers/ID`.
//! Docker wants the sources of binds before it tells the id. So the folder moves there later, and leaves a link behind.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::own_files;
use crate::files;

const ETC: &str = "etc";

/// Holds the container's folder.
#[derive(Clone, Copy)]
pub(super) struct EtcFiles<'a>(pub(super) &'a Path);

impl EtcFiles<'_> {
    pub(super) fn hostname(self) -> PathBuf {
        self.0.join(ETC).join("hostname")
    }

    pub(super) fn hosts(self) -> PathBuf {
        self.0.join(ETC).join("hosts")
    }

    /// A link, which [`own_files::retire`] cuts: the file passes to the task's next container.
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
        let second_name = etc.join("resolv.conf");
        if !second_name.exists() {
            fs::hard_link(resolv_conf, &second_name)?;
        }
        own_files::link(&second_name, &self.resolv_conf())
    }

    /// Writes the texts, and moves the files to the folder of the container's `id`.
    pub(super) fn complete(self, state_dir: &Path, id: &str, hostname: &str, hosts: &str) -> io::Result<()> {
        if id.is_empty() || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(io::Error::other(format!(
                "Docker gave the container the invalid id {id:?}"
            )));
        }
        files::put(&self.hostname(), &format!("{hostname}\n"))?;
        files::put(&self.hosts(), hosts)?;
        // Release 0.3 may have created the container, with a bind of this file.
        if self.0.join("hosts").exists() {
            files::put(&self.0.join("hosts"), hosts)?;
        }
        let (etc, all) = (self.0.join(ETC), state_dir.join("docker/containers"));
        let (from, to) = (fs::canonicalize(&etc)?, all.join(id));
        if from == to {
            return Ok(());
        }
        fs::create_dir_all(all)?;
        // An interrupted start may have left either.
        if to.exists() {
            fs::remove_dir_all(&to)?;
        }
        if etc.is_symlink() {
            fs::remove_file(&etc)?;
        }
        fs::rename(from, &to)?;
        symlink(to, etc)
    }

    /// Call it before the container's folder goes.
    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(fs::canonicalize(self.0.join(ETC))?)
    }
}

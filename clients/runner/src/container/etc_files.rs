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

use serde_json::Value;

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

    pub(super) fn resolv_conf(self) -> PathBuf {
        self.0.join(ETC).join("resolv.conf")
    }

    /// Creates the sources of the binds, unless an interrupted start has done so.
    pub(super) fn create(self, resolv_conf: &Path) -> io::Result<()> {
        let etc = self.0.join(ETC);
        fs::create_dir_all(&etc)?;
        for path in [self.hostname(), self.hosts()] {
            fs::File::options().append(true).create(true).open(path)?;
        }

        if !self.resolv_conf().exists() {
            fs::hard_link(resolv_conf, self.resolv_conf())?;
        }
        Ok(())
    }

    /// Overwrites Docker's own versions of the files, which a container with `--network container:TASK` gets.
    ///
    /// `inspected` is Docker's description of the started container.
    pub(super) fn copy_to_docker(self, inspected: &Value) -> io::Result<()> {
        let id = inspected["Id"].as_str().unwrap_or_default();
        for (key, own) in [("HostsPath", self.hosts()), ("ResolvConfPath", self.resolv_conf())] {
            // If the service mounts such a file itself, the path is that of its source.
            let path = Path::new(inspected[key].as_str().unwrap_or_default());
            if path.parent().and_then(Path::file_name) == Some(id.as_ref()) {
                fs::write(path, fs::read(own)?)?;
            }
        }
        Ok(())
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

//! Manages directories in the BPF file system (bpffs).
//!
//! A *pin* is a file there that keeps a map, program or link alive while no process holds it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sys::statfs::{BPF_FS_MAGIC, statfs},
};

use super::BpfError;

/// Creates `dir` in a bpffs, mounting one on its parent if needed. In a private mount namespace, the mount stays
/// private.
pub(super) fn ensure_dir(dir: &Path) -> Result<(), BpfError> {
    let parent = dir.parent().unwrap_or(dir);
    fs::create_dir_all(parent).map_err(|e| path_error("create", parent, e))?;
    if !is_bpffs(parent)? {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        match mount(Some("bpf"), parent, Some("bpf"), flags, Some("mode=0700")) {
            Ok(()) => {}
            Err(Errno::ENODEV) => {
                return Err(BpfError::Missing {
                    feature: "bpffs",
                    config: "CONFIG_BPF_SYSCALL=y",
                    source: Errno::ENODEV.into(),
                });
            }
            Err(Errno::EPERM) => {
                return Err(BpfError::Denied {
                    what: "mount a bpffs",
                    source: Errno::EPERM.into(),
                });
            }
            Err(e) => return Err(path_error("mount a bpffs at", parent, e.into())),
        }
    }

    match fs::create_dir(dir) {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(e) => Err(path_error("create", dir, e)),
    }
}

fn is_bpffs(dir: &Path) -> Result<bool, BpfError> {
    let stats = statfs(dir).map_err(|e| path_error("examine", dir, e.into()))?;
    Ok(stats.filesystem_type() == BPF_FS_MAGIC)
}

/// Returns the file names in `dir`, sorted.
pub(super) fn list_pins(dir: &Path) -> Result<Vec<String>, BpfError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(|e| path_error("list", dir, e))? {
        let entry = entry.map_err(|e| path_error("list", dir, e))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Removes a pin; one that is gone is fine.
pub(super) fn unpin(pin: &Path) -> Result<(), BpfError> {
    match fs::remove_file(pin) {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(path_error("remove", pin, e)),
    }
}

/// Builds the error "cannot `what` `path`".
pub(super) fn path_error(what: &'static str, path: &Path, source: io::Error) -> BpfError {
    BpfError::Path {
        what,
        path: PathBuf::from(path),
        source,
    }
}

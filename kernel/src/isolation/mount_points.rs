//! Creates missing mount points without writing to the host.
//!
//! The nearest existing folder gets a *mirror*: a tmpfs with a bind mount of each entry. Unlike an overlay, it passes
//! writes below those entries on to the host, and keeps the mounts and sockets there.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use nix::{
    mount::MsFlags,
    sys::{
        statfs::{TMPFS_MAGIC, fstatfs},
        statvfs::FsFlags,
    },
    unistd::{chroot, fchdir},
};

use super::mount_tree::MountTree;

/// Most entries of a mirror. Each is a mount in every task.
const MAX_ENTRIES: usize = 4096;

#[derive(Default)]
pub(super) struct MountPoints {
    /// Devices of the process's own tmpfs mounts.
    own_devices: Vec<u64>,
    /// Targets so far, and whether each is a writable volume.
    pub(super) binds: Vec<(PathBuf, bool)>,
    to_seal: Vec<MountTree>,
}

impl MountPoints {
    /// Returns the canonical path.
    pub(super) fn ensure(&mut self, target: &Path, is_folder: bool) -> io::Result<PathBuf> {
        let missing: Vec<&Path> = target.ancestors().take_while(|path| !path.exists()).collect();
        if let Some(existing) = missing.last().and_then(|path| path.parent()) {
            let existing = existing.canonicalize()?;
            if !self.is_own(&existing)? {
                self.mirror(&existing)?;
            }
        }
        for path in missing.into_iter().rev() {
            create(path, is_folder || path != target)?;
        }
        if target.is_dir() != is_folder {
            return Err(io::Error::other("only one of source and target is a folder"));
        }
        target.canonicalize()
    }

    pub(super) fn add_tmpfs(&mut self, tmpfs: MountTree, read_only: bool) -> io::Result<()> {
        self.own_devices.push(tmpfs.0.metadata()?.dev());
        self.to_seal.extend(read_only.then_some(tmpfs));
        Ok(())
    }

    /// Forbids the writes that only mount points needed.
    pub(super) fn seal(self) -> io::Result<()> {
        self.to_seal.iter().try_for_each(MountTree::forbid_writes_at_top)
    }

    fn is_own(&self, folder: &Path) -> io::Result<bool> {
        let innermost = self.binds.iter().rfind(|(target, _)| folder.starts_with(target));
        Ok(matches!(innermost, Some((_, true))) || self.own_devices.contains(&folder.metadata()?.dev()))
    }

    fn mirror(&mut self, folder: &Path) -> io::Result<()> {
        let entries: Vec<_> = fs::read_dir(folder)?.take(MAX_ENTRIES + 1).collect::<Result<_, _>>()?;
        if entries.len() > MAX_ENTRIES {
            let why = format!(
                "{} has over {MAX_ENTRIES} entries; hint: create the target on the host",
                folder.display()
            );
            return Err(io::Error::other(why));
        }
        // The mirror copies earlier mounts, and `seal` would miss the copies.
        for tmpfs in &self.to_seal {
            if fs::read_link(tmpfs.path())?.starts_with(folder) {
                tmpfs.forbid_writes_at_top()?;
                let device = tmpfs.0.metadata()?.dev();
                self.own_devices.retain(|own| *own != device);
            }
        }
        let original = MountTree(File::open(folder)?);
        let (status, filesystem) = (original.0.metadata()?, fstatfs(&original.0)?);
        let options = format!(
            "mode={:o},uid={},gid={}",
            status.mode() & 0o7777,
            status.uid(),
            status.gid()
        );
        let mirror = MountTree::tmpfs(folder, MsFlags::empty(), &options)?;
        for name in entries.iter().map(fs::DirEntry::file_name) {
            match copy_entry(&original.path().join(&name), &mirror.path().join(&name)) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                copied => copied?,
            }
        }
        if folder.parent().is_none() {
            fchdir(&mirror.0)?;
            chroot(".")?;
        }
        // New entries end with the process. In folders other than /run or /tmp, that would lose data silently.
        let temporary = filesystem.filesystem_type() == TMPFS_MAGIC || status.mode() & libc::S_ISVTX != 0;
        self.add_tmpfs(mirror, !temporary || filesystem.flags().contains(FsFlags::ST_RDONLY))
    }
}

fn copy_entry(from: &Path, to: &Path) -> io::Result<()> {
    if let Ok(link) = fs::read_link(from) {
        return symlink(link, to);
    }
    let tree = MountTree::copy(from)?;
    create(to, from.is_dir())?;
    tree.attach(to)
}

/// Follows no dangling link, which could lead to the host.
fn create(path: &Path, is_folder: bool) -> io::Result<()> {
    if !is_folder {
        return File::create_new(path).map(drop);
    }
    fs::create_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

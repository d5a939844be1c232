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

/// The most entries that a mirrored directory may have. Each becomes a mount in every task.
const MAX_ENTRIES: usize = 4096;

/// Tracks where mount points may be created, while one process's mounts are being set up.
#[derive(Default)]
pub(super) struct MountPoints {
    /// Devices of the process's own tmpfs mounts.
    own_devices: Vec<u64>,
    /// Targets so far, and whether each is a writable volume.
    pub(super) binds: Vec<(PathBuf, bool)>,
    /// The tmpfs mounts that become read-only once all mount points exist.
    to_seal: Vec<MountTree>,
}

impl MountPoints {
    /// Creates `target` and its parents if they are missing. Returns its canonical path.
    pub(super) fn ensure(&mut self, target: &Path, is_dir: bool) -> io::Result<PathBuf> {
        let missing: Vec<&Path> = target.ancestors().take_while(|path| !path.exists()).collect();
        if let Some(existing) = missing.last().and_then(|path| path.parent()) {
            let existing = existing.canonicalize()?;
            if !self.may_create_in(&existing)? {
                self.mount_mirror(&existing)?;
            }
        }

        for path in missing.into_iter().rev() {
            create_mount_point(path, is_dir || path != target)?;
        }
        if target.is_dir() != is_dir {
            return Err(io::Error::other("only one of source and target is a folder"));
        }
        target.canonicalize()
    }

    /// Allows mount points in `tmpfs`. If it is to be `read_only`, that is deferred to [`MountPoints::seal`].
    pub(super) fn add_tmpfs(&mut self, tmpfs: MountTree, read_only: bool) -> io::Result<()> {
        self.own_devices.push(tmpfs.0.metadata()?.dev());
        if read_only {
            self.to_seal.push(tmpfs);
        }
        Ok(())
    }

    /// Makes the tmpfs mounts read-only that were writable only for the sake of mount points.
    pub(super) fn seal(self) -> io::Result<()> {
        self.to_seal.iter().try_for_each(MountTree::forbid_writes_at_top)
    }

    /// Whether `dir` is in a writable volume, or in a tmpfs of this process.
    fn may_create_in(&self, dir: &Path) -> io::Result<bool> {
        let innermost = self.binds.iter().rfind(|(target, _)| dir.starts_with(target));
        Ok(matches!(innermost, Some((_, true))) || self.own_devices.contains(&dir.metadata()?.dev()))
    }

    fn mount_mirror(&mut self, dir: &Path) -> io::Result<()> {
        let entries: Vec<_> = fs::read_dir(dir)?.take(MAX_ENTRIES + 1).collect::<Result<_, _>>()?;
        if entries.len() > MAX_ENTRIES {
            let message = format!(
                "{} has over {MAX_ENTRIES} entries; hint: create the target on the host",
                dir.display()
            );
            return Err(io::Error::other(message));
        }

        // The mirror copies earlier mounts, and `seal` would miss the copies.
        for tmpfs in &self.to_seal {
            if fs::read_link(tmpfs.path())?.starts_with(dir) {
                tmpfs.forbid_writes_at_top()?;
                let device = tmpfs.0.metadata()?.dev();
                self.own_devices.retain(|own| *own != device);
            }
        }

        let original = MountTree(File::open(dir)?);
        let metadata = original.0.metadata()?;
        let filesystem = fstatfs(&original.0)?;
        let options = format!(
            "mode={:o},uid={},gid={}",
            metadata.mode() & 0o7777,
            metadata.uid(),
            metadata.gid()
        );
        let mirror = MountTree::tmpfs(dir, MsFlags::empty(), &options)?;
        for name in entries.iter().map(fs::DirEntry::file_name) {
            match copy_entry(&original.path().join(&name), &mirror.path().join(&name)) {
                // The entry was deleted after the listing.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                copied => copied?,
            }
        }

        // A mount on top of `/` does not change the thread's root by itself.
        if dir.parent().is_none() {
            fchdir(&mirror.0)?;
            chroot(".")?;
        }

        // Files created in the mirror vanish with the process. That is acceptable only in temporary folders: a tmpfs
        // such as /run, or a sticky one such as /tmp. Elsewhere it would lose data silently.
        let is_temporary = filesystem.filesystem_type() == TMPFS_MAGIC || metadata.mode() & libc::S_ISVTX != 0;
        let read_only = !is_temporary || filesystem.flags().contains(FsFlags::ST_RDONLY);
        self.add_tmpfs(mirror, read_only)
    }
}

fn copy_entry(from: &Path, to: &Path) -> io::Result<()> {
    if let Ok(link) = fs::read_link(from) {
        return symlink(link, to);
    }
    let tree = MountTree::copy(from)?;
    create_mount_point(to, from.is_dir())?;
    tree.attach(to)
}

/// Creates an empty file or directory. Follows no dangling link, which could lead to the host.
fn create_mount_point(path: &Path, is_dir: bool) -> io::Result<()> {
    if !is_dir {
        return File::create_new(path).map(drop);
    }
    fs::create_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

//! Wraps the descriptor-based mount API: open_tree(2), move_mount(2) and mount_setattr(2).
//!
//! A descriptor keeps a mount reachable after its path has been covered, and can carry it into another
//! namespace.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, FromRawFd},
    path::{Path, PathBuf},
};

use nix::{
    NixPath,
    errno::Errno,
    mount::{MsFlags, mount},
};

/// A mount and those below it.
pub(super) struct MountTree(pub(super) File);

impl MountTree {
    /// Copies the mounts at `path`. Later mounts there do not change the copy.
    pub(super) fn copy(path: &Path) -> io::Result<MountTree> {
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_RECURSIVE.cast_unsigned();
        let fd = Errno::result(path.with_nix_path(|path| {
            // SAFETY: open_tree reads the string, which outlives the call.
            unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) }
        })?)?;
        // SAFETY: the call has just returned this descriptor, which nobody else owns.
        Ok(MountTree(unsafe { File::from_raw_fd(fd as i32) }))
    }

    /// Mounts a new tmpfs at a canonical path.
    pub(super) fn tmpfs(target: &Path, flags: MsFlags, options: &str) -> io::Result<MountTree> {
        let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options))?;
        // "/" still resolves to the old root. The new mount on top of it shows only after one step of the lookup.
        let top = if target.parent().is_none() {
            Path::new("/..")
        } else {
            target
        };
        File::open(top).map(MountTree)
    }

    /// Mounts the tree at `target`.
    pub(super) fn attach(&self, target: &Path) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
        Errno::result(target.with_nix_path(|to| {
            // SAFETY: move_mount reads both strings, which outlive the call.
            unsafe {
                libc::syscall(
                    libc::SYS_move_mount,
                    fd,
                    c"".as_ptr(),
                    libc::AT_FDCWD,
                    to.as_ptr(),
                    flags,
                )
            }
        })?)?;
        Ok(())
    }

    /// Makes all mounts of the tree read-only. Their file systems stay writable elsewhere.
    pub(super) fn forbid_writes(&self) -> io::Result<()> {
        self.set_attributes(libc::MOUNT_ATTR_RDONLY, 0, libc::AT_RECURSIVE)
    }

    /// Makes the topmost mount read-only, and leaves those below it.
    pub(super) fn forbid_writes_at_top(&self) -> io::Result<()> {
        self.set_attributes(libc::MOUNT_ATTR_RDONLY, 0, 0)
    }

    /// Stops the propagation of mounts into and out of the tree.
    pub(super) fn make_private(&self) -> io::Result<()> {
        self.set_attributes(0, libc::MS_PRIVATE, libc::AT_RECURSIVE)
    }

    fn set_attributes(&self, attr_set: u64, propagation: u64, flags: libc::c_int) -> io::Result<()> {
        let change = libc::mount_attr {
            attr_set,
            attr_clr: 0,
            propagation,
            userns_fd: 0,
        };
        let fd = self.0.as_raw_fd();
        let flags = flags | libc::AT_EMPTY_PATH;
        let size = size_of_val(&change);

        // SAFETY: mount_setattr reads the string and `size` bytes of `change`, which outlive the call.
        Errno::result(unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                fd,
                c"".as_ptr(),
                flags,
                &raw const change,
                size,
            )
        })?;
        Ok(())
    }

    /// A path that leads here even while another mount covers this one.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

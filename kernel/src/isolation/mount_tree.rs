//! Mounts held by a descriptor: open_tree(2), move_mount(2), mount_setattr(2).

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
    pub(super) fn tmpfs(at: &Path, flags: MsFlags, options: &str) -> io::Result<MountTree> {
        let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), at, Some("tmpfs"), flags, Some(options))?;
        // A path that starts at the root sees a mount on top of it only after a step.
        let top = if at.parent().is_none() { Path::new("/..") } else { at };
        File::open(top).map(MountTree)
    }

    pub(super) fn attach(&self, target: &Path) -> io::Result<()> {
        let (fd, flags) = (self.0.as_raw_fd(), libc::MOVE_MOUNT_F_EMPTY_PATH);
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

    /// Changes these mounts only. Their file systems stay writable elsewhere.
    pub(super) fn forbid_writes(&self) -> io::Result<()> {
        self.set(libc::MOUNT_ATTR_RDONLY, 0, libc::AT_RECURSIVE)
    }

    pub(super) fn forbid_writes_at_top(&self) -> io::Result<()> {
        self.set(libc::MOUNT_ATTR_RDONLY, 0, 0)
    }

    pub(super) fn make_private(&self) -> io::Result<()> {
        self.set(0, libc::MS_PRIVATE, libc::AT_RECURSIVE)
    }

    fn set(&self, attr_set: u64, propagation: u64, flags: libc::c_int) -> io::Result<()> {
        let change = libc::mount_attr {
            attr_set,
            attr_clr: 0,
            propagation,
            userns_fd: 0,
        };
        let (fd, flags, size) = (self.0.as_raw_fd(), flags | libc::AT_EMPTY_PATH, size_of_val(&change));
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

//! Renews the bind mount of a Unix socket in a running process.
//!
//! A bind mount refers to an inode. When a daemon restarts and creates its socket anew, a container keeps
//! seeing the dead one, until the task runner calls [`rebind`].

use std::{
    env, fs, io,
    os::{
        fd::AsFd,
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::Path,
    thread,
};

use nix::{
    errno::Errno,
    mount::{MntFlags, umount2},
    sched::{CloneFlags, setns, unshare},
};

use super::mount_tree::MountTree;

/// Makes `target` in the mount namespace of the pidfd `process` show the socket `source`, unless it does already.
pub fn rebind(process: impl AsFd + Send, source: &Path, target: &Path, read_only: bool) -> io::Result<()> {
    let tree = MountTree::copy(source)?;
    tree.make_private()?;
    if read_only {
        tree.forbid_writes()?;
    }

    let replace_in_namespace = || {
        // Only a thread with a root of its own may change its mount namespace.
        unshare(CloneFlags::CLONE_FS)?;
        setns(process, CloneFlags::CLONE_NEWNS)?;
        replace_mount(&tree, &fs::canonicalize(target)?)
    };
    thread::scope(|scope| {
        let outcome = thread::Builder::new().spawn_scoped(scope, replace_in_namespace)?.join();
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Mounts `tree` at `target`, in place of a stale socket.
///
/// Refuses anything else. The process may have made `target` lead to another mount, such as one that hides
/// a file, and that one must stay.
fn replace_mount(tree: &MountTree, target: &Path) -> io::Result<()> {
    let (dir, name) = target.parent().zip(target.file_name()).ok_or(Errno::EISDIR)?;
    // A mount point cannot be renamed, so within this folder the check below stays true.
    env::set_current_dir(dir)?;
    let new = tree.0.metadata()?;
    let old = fs::symlink_metadata(name)?;
    if (new.dev(), new.ino()) == (old.dev(), old.ino()) {
        return Ok(());
    }

    if old.file_type().is_socket() {
        // The kernel mounts nothing on a deleted file.
        match umount2(name, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) | Err(Errno::EINVAL) => {}
            Err(e) => return Err(e.into()),
        }
    } else if !old.is_file() || old.len() > 0 {
        // An empty file is accepted: it is the mount point that an interrupted call has left.
        return Err(io::Error::other(format!("{} is not a socket", target.display())));
    }
    tree.attach(Path::new(name))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nix::mount::{MsFlags, mount};

    use super::*;
    use crate::testing::Folder;

    #[test]
    fn only_a_socket_is_unmounted() {
        let folder = Folder::new("rebind");
        let [socket, target, cover, hidden] =
            ["socket", "target", "cover", "hidden"].map(|name| folder.path().join(name));
        let in_own_namespace = move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let none = None::<&str>;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            let inode = |path: &Path| fs::metadata(path).unwrap().ino();
            fs::write(&target, "").unwrap();
            for _ in 0..2 {
                let _ = fs::remove_file(&socket);
                UnixListener::bind(&socket).unwrap();
                replace_mount(&MountTree::copy(&socket).unwrap(), &target).unwrap();
                assert_eq!(inode(&target), inode(&socket));
            }
            fs::write(&cover, "cover").unwrap();
            fs::write(&hidden, "hidden").unwrap();
            MountTree::copy(&cover).unwrap().attach(&hidden).unwrap();
            assert!(replace_mount(&MountTree::copy(&socket).unwrap(), &hidden).is_err());
            assert_eq!(inode(&hidden), inode(&cover));
        };
        thread::spawn(in_own_namespace).join().unwrap();
    }
}

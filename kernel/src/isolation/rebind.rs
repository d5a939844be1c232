//! Renews a bind mount of a running process. A bind mount keeps showing a file that was replaced.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path, thread};

use nix::{
    errno::Errno,
    mount::{MntFlags, umount2},
    sched::{CloneFlags, setns, unshare},
};

use super::mount_tree::MountTree;
use crate::netns::Process;

/// Makes `target` in the mount namespace of `process` show the present `source`, unless it does already.
pub fn rebind(process: &Process, source: &Path, target: &Path, read_only: bool) -> io::Result<()> {
    let tree = MountTree::copy(source)?;
    tree.make_private()?;
    if read_only {
        tree.forbid_writes()?;
    }
    let inside = || {
        // Only a thread with a root of its own may change its mount namespace.
        unshare(CloneFlags::CLONE_FS)?;
        setns(process, CloneFlags::CLONE_NEWNS)?;
        replace(&tree, &fs::canonicalize(target)?)
    };
    thread::scope(|scope| {
        let done = thread::Builder::new().spawn_scoped(scope, inside)?.join();
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn replace(tree: &MountTree, target: &Path) -> io::Result<()> {
    let (new, old) = (tree.0.metadata()?, fs::metadata(target)?);
    if (new.dev(), new.ino()) == (old.dev(), old.ino()) {
        return Ok(());
    }
    // The kernel mounts nothing on a deleted file.
    match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        // An interrupted call may have left no mount.
        Ok(()) | Err(Errno::EINVAL) => tree.attach(target),
        Err(e) => Err(e.into()),
    }
}

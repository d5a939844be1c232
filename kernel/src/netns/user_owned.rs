//! Network namespaces that belong to a user namespace of their own, so that its root has rights in them.

use std::{fs, io, path::Path};

use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sched::{CloneFlags, clone},
    sys::{
        prctl::set_pdeathsig,
        signal::{Signal, kill},
        wait::{WaitPidFlag, waitpid},
    },
    unistd::{Pid, getpid, getppid, pause},
};

use super::{Netns, NetnsError, loopback_up, remove, run_in};

/// Bytes for the holder's three system calls, and for a signal handler.
const STACK: usize = 64 << 10;

/// Mounts a new user namespace at `user`, and then its network namespace at `net`. The maps are those of
/// user_namespaces(7). [`remove`] takes both paths.
pub fn create_user_owned(net: &Path, user: &Path, uid_map: &str, gid_map: &str) -> io::Result<()> {
    remove(user).map_err(io::Error::other)?;
    let holder = Holder::start()?;
    let process = Path::new("/proc").join(holder.0.to_string());
    fs::write(process.join("uid_map"), uid_map)?;
    fs::write(process.join("gid_map"), gid_map)?;
    let netns = Netns::open(&process.join("ns/net"));
    netns
        .and_then(|netns| run_in(&netns, loopback_up)?.map_err(NetnsError::Loopback))
        .map_err(io::Error::other)?;
    for (kind, path) in [("ns/user", user), ("ns/net", net)] {
        fs::write(path, "")?;
        mount(
            Some(&process.join(kind)),
            path,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
    }
    Ok(())
}

/// A process in the new namespaces. A thread cannot have a user namespace of its own.
struct Holder(Pid);

impl Holder {
    fn start() -> nix::Result<Holder> {
        let parent = getpid();
        let wait = move || {
            while set_pdeathsig(Signal::SIGKILL).is_ok() && getppid() == parent {
                pause();
            }
            0
        };
        let mut stack = vec![0; STACK];
        let flags = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET;
        // SAFETY: the child has its own copy of the memory, and only makes system calls.
        unsafe { clone(Box::new(wait), &mut stack, flags, None) }.map(Holder)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // It is an unreaped child, so the signal cannot fail.
        let _ = kill(self.0, Signal::SIGKILL);
        while waitpid(self.0, Some(WaitPidFlag::__WALL)) == Err(Errno::EINTR) {}
    }
}

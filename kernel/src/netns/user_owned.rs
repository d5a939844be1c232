//! Creates network namespaces that belong to a user namespace of their own.
//!
//! The root of a user namespace has rights only in the network namespaces that it owns. The task runner
//! needs this for containers under Docker's `userns-remap`.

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
const HOLDER_STACK_SIZE: usize = 64 << 10;

/// Mounts a new user namespace at `user`, and then its network namespace at `net`. The maps are those of
/// user_namespaces(7). [`remove`] takes both paths.
pub fn create_user_owned(net: &Path, user: &Path, uid_map: &str, gid_map: &str) -> io::Result<()> {
    remove(user).map_err(io::Error::other)?;
    let holder = Holder::start()?;
    let proc_dir = Path::new("/proc").join(holder.0.to_string());
    fs::write(proc_dir.join("uid_map"), uid_map)?;
    fs::write(proc_dir.join("gid_map"), gid_map)?;

    let netns = Netns::open(&proc_dir.join("ns/net"));
    netns
        .and_then(|netns| run_in(&netns, loopback_up)?.map_err(NetnsError::Loopback))
        .map_err(io::Error::other)?;

    for (kind, path) in [("ns/user", user), ("ns/net", net)] {
        fs::write(path, "")?;
        mount(
            Some(&proc_dir.join(kind)),
            path,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
    }
    Ok(())
}

/// A child process that idles in the new namespaces until they are mounted. A thread would not do, since it
/// cannot have a user namespace of its own. Dropping this kills the child.
struct Holder(Pid);

impl Holder {
    fn start() -> nix::Result<Holder> {
        let parent = getpid();
        let wait = move || {
            // The parent may have died before the signal was set up.
            while set_pdeathsig(Signal::SIGKILL).is_ok() && getppid() == parent {
                pause();
            }
            0
        };

        let mut stack = vec![0; HOLDER_STACK_SIZE];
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

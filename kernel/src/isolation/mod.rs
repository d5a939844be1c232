//! Sets a process apart from its host: mounts, sysctls, cgroup, user and capabilities.
//!
//! The task runner uses this for tasks that are plain processes instead of containers. It works in two
//! stages: a dedicated thread builds the namespaces, and the forked child gives up its privileges just
//! before exec.

pub mod init;
mod mount_points;
mod mount_tree;
mod mounts;
mod privileges;
mod rebind;

use std::{ffi::CString, io, os::unix::process::CommandExt, path::PathBuf, process::Command};

use nix::{
    sched::{CloneFlags, unshare},
    unistd::{chdir, write},
};

pub use mounts::{Mount, MountSource, Mounts};
pub use privileges::{Capabilities, Credentials, Privileges, own_capabilities};
pub use rebind::rebind;

use crate::{cgroup::Cgroup, sysctl};

/// How a new process is isolated. The default leaves it like its parent.
#[derive(Debug, Clone, Default)]
pub struct Isolation {
    pub mounts: Mounts,
    /// Whether it gets an IPC namespace.
    pub own_ipc: bool,
    /// Keys, such as `net/core/somaxconn`, and values. Each must belong to a namespace of the process.
    pub sysctls: Vec<(String, String)>,
    pub cgroup: Cgroup,
    pub privileges: Privileges,
    /// The working directory. `None` means `/`.
    pub workdir: Option<PathBuf>,
}

impl Isolation {
    /// Moves the calling thread to new namespaces, which its children inherit. The thread must end afterwards.
    pub(crate) fn unshare(&self) -> io::Result<()> {
        let mut flags = CloneFlags::CLONE_NEWUTS;
        flags.set(CloneFlags::CLONE_NEWIPC, self.own_ipc);
        unshare(flags)?;
        for (key, value) in &self.sysctls {
            sysctl::set(key, value).map_err(io::Error::other)?;
        }
        self.mounts.unshare()?;

        // Check it here: between fork and exec, a missing directory would look like a missing program.
        match self.workdir.as_ref().filter(|path| !path.is_dir()) {
            Some(path) => Err(io::Error::other(format!(
                "the working directory {} does not exist",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Makes the command join the cgroup, enter the working directory and give up privileges. Call it in the host's
    /// mount namespace.
    pub(crate) fn confine(&self, command: &mut Command) -> io::Result<()> {
        let lists = self.cgroup.process_lists()?;
        let privileges = self.privileges.clone();
        let workdir = self.workdir.clone().unwrap_or_else(|| "/".into());
        let workdir = CString::new(workdir.into_os_string().into_encoded_bytes())?;

        let confine = move || {
            for list in &lists {
                // In `cgroup.procs`, 0 means the writing process.
                write(list, b"0")?;
            }
            chdir(workdir.as_c_str())?;
            privileges.apply()
        };
        // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
        unsafe { command.pre_exec(confine) };
        Ok(())
    }
}

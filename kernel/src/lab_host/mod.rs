//! Simulates the hosts of `netctl lab`, a trial cluster on one machine.
//!
//! A host is a PID 1 with its own network, mounts and host name. Nothing of it outlives that process.

mod wiring;

use std::{
    fs, io,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, setns, unshare},
    sys::{prctl::set_pdeathsig, signal::Signal},
    unistd::{sethostname, setsid},
};

pub use wiring::{connect, make_switch};

use crate::netns::Process;

const NAMESPACES: CloneFlags = CloneFlags::CLONE_NEWNET
    .union(CloneFlags::CLONE_NEWPID)
    .union(CloneFlags::CLONE_NEWUTS)
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWNS);

/// Starts `init` as PID 1 of a new host, in its own session.
///
/// The host sees the directory `run` as `/run`. For each name in `etc`, it sees `run/NAME` as `/etc/NAME`.
pub fn start(mut init: Command, name: &str, run: &Path, etc: &[&str]) -> io::Result<Child> {
    let prepare = || {
        setsid()?;
        // Only a process inside a PID namespace can mount its /proc.
        let flags = MsFlags::empty();
        Ok(mount(Some(c"proc"), c"/proc", Some(c"proc"), flags, None::<&str>)?)
    };
    // SAFETY: the closure only makes system calls.
    unsafe { init.pre_exec(prepare) };

    // The namespaces belong to this thread alone.
    let in_new_namespaces = move || {
        unshare(NAMESPACES)?;
        sethostname(name)?;
        mount_all(run, etc)?;
        init.spawn()
    };
    std::thread::scope(|scope| scope.spawn(in_new_namespaces).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Starts `command` on the host of `init`. The command is killed when the caller ends. The caller enters
/// the host too, and must have only one thread.
pub fn enter(init: &Process, command: &mut Command) -> io::Result<Child> {
    let working_dir = std::env::current_dir();
    setns(init, NAMESPACES)?;
    // A folder below the machine's /run does not exist there; the command then starts in the root.
    let _ = working_dir.and_then(std::env::set_current_dir);
    // SAFETY: the closure only makes a system call.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
    command.spawn()
}

fn mount_all(run: &Path, etc: &[&str]) -> io::Result<()> {
    // This comes first: it keeps the other mounts from reaching the machine.
    mount_one("none", "/", MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
    mount_one("sysfs", "/sys", MsFlags::empty())?;

    for name in etc {
        let target = fs::canonicalize(Path::new("/etc").join(name))
            .map_err(|e| io::Error::new(e.kind(), format!("cannot find /etc/{name}: {e}")))?;
        match target.strip_prefix("/run") {
            // The file links into /run, as systemd-resolved's resolv.conf does. The new /run would cover a mount there.
            Ok(inside) => {
                fs::create_dir_all(run.join(inside.parent().unwrap_or(inside)))?;
                fs::hard_link(run.join(name), run.join(inside))?;
            }
            Err(_) => mount_one(run.join(name), target, MsFlags::MS_BIND)?,
        }
    }

    mount_one(run, "/run", MsFlags::MS_BIND)
}

/// For a new file system, `source` is also its type.
fn mount_one(source: impl AsRef<Path>, target: impl AsRef<Path>, flags: MsFlags) -> io::Result<()> {
    let source = source.as_ref();
    let target = target.as_ref();
    mount(Some(source), target, Some(source), flags, None::<&str>).map_err(|e| {
        io::Error::other(format!(
            "cannot mount {} on {}: {e}",
            source.display(),
            target.display()
        ))
    })
}

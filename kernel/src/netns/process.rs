//! Starts a command in a network namespace, and finds it again after its parent restarts.
//!
//! Tasks outlive the runner that starts them. [`Spawn`] describes a command; [`Process`] watches and
//! signals it through a pidfd, whether or not it is still a child.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::{fs::MetadataExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::OnceLock,
    time::Duration,
};

use model::problem::Explain;
use netd_util::shell::Word;
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, setns},
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        signal::Signal,
    },
    unistd::{Uid, fchown, sethostname, setsid},
};

use super::{Netns, NetnsError, run_in};
use crate::isolation::{Isolation, Mount, MountSource};

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// Its output could not be opened.
    #[error("cannot open {path} for the output of a command")]
    Output {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The source or the mount point of a bind-mounted file is missing.
    #[error("cannot mount {path} over {over}")]
    Cover {
        path: PathBuf,
        /// The mount point.
        over: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot start {program}")]
    Start {
        program: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot start {program}")]
    Privileges {
        program: String,
        #[source]
        source: io::Error,
    },
    /// A mount, a sysctl or a cgroup failed.
    #[error(transparent)]
    Isolate(io::Error),
    #[error("cannot watch process {pid}")]
    Watch {
        pid: u32,
        #[source]
        source: io::Error,
    },
    #[error("cannot send {signal} to the processes of {pid}")]
    Signal {
        signal: &'static str,
        /// Process id of the leader.
        pid: u32,
        #[source]
        source: io::Error,
    },
    /// Its namespace is not there.
    #[error("the command has no namespace to run in")]
    Netns(#[from] NetnsError),
}

impl Explain for ProcessError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Output { .. } => Some("check the folder and its rights".to_owned()),
            Self::Cover { over, .. } => Some(format!("touch {}", Word(&over))),
            Self::Start { .. } => Some("check that it exists on this node and may be executed".to_owned()),
            Self::Privileges { .. } => {
                Some("check that this node allows its ulimits, user and capabilities".to_owned())
            }
            Self::Watch { .. } => Some("a kernel with pidfd_open (Linux 5.3 and newer)".to_owned()),
            Self::Netns(e) => e.remedy(),
            Self::Isolate(e) => e.get_ref()?.downcast_ref::<crate::sysctl::SysctlError>()?.remedy(),
            Self::Signal { .. } => None,
        }
    }
}

/// Limits of open files that this program was started with.
static ORIGINAL_FILE_LIMITS: OnceLock<(u64, u64)> = OnceLock::new();

/// Raises the limit of open files to the maximum, because each watched process takes descriptors. Children of [`Spawn`]
/// get the original limits, since higher ones break select(2).
pub fn raise_open_file_limit() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    ORIGINAL_FILE_LIMITS.get_or_init(|| (soft, hard));
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
}

/// A command to start. It gets its own session and process group, and outlives its parent.
#[derive(Debug, Clone)]
pub struct Spawn<'a> {
    /// Program, looked up in PATH.
    pub program: &'a OsStr,
    pub args: &'a [OsString],
    /// Environment, in full: nothing is inherited.
    pub env: &'a [(OsString, OsString)],
    pub isolation: &'a Isolation,
    /// File that takes its standard output, appended.
    pub stdout: &'a Path,
    /// File that takes its standard error, appended; may be the same.
    pub stderr: &'a Path,
    /// File that it sees as `/etc/resolv.conf`; `None`: the host's.
    pub resolv_conf: Option<&'a Path>,
    /// File that it sees as `/etc/hosts`; `None`: the host's.
    pub hosts: Option<&'a Path>,
    /// At most 64 bytes (`HOST_NAME_MAX`); `None` copies the host's. The process cannot change the host's name.
    pub hostname: Option<&'a OsStr>,
}

impl Spawn<'_> {
    /// Starts the command in a namespace, with host name and mounts of its own.
    pub fn start(&self, netns: &Netns) -> Result<Process, ProcessError> {
        let overrides = [(self.resolv_conf, "/etc/resolv.conf"), (self.hosts, "/etc/hosts")];
        let mut isolation = self.isolation.clone();
        for (file, over) in overrides {
            if let Some(file) = file {
                isolation.mounts.list.insert(0, override_file(file, over)?);
            }
        }

        let mut command = base_command(self.program, &isolation, None)?;
        command
            .args(self.args)
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdout(self.open_output(self.stdout)?)
            .stderr(self.open_output(self.stderr)?);

        // A thread builds the namespaces. Unlike a forked child, it may allocate, and can describe a failure.
        let child = run_in(netns, || {
            isolation.unshare().map_err(ProcessError::Isolate)?;
            if let Some(hostname) = self.hostname {
                sethostname(hostname).map_err(|e| ProcessError::Isolate(e.into()))?;
            }
            spawn(&mut command)
        })??;
        Process::of_child(child)
    }

    fn open_output(&self, path: &Path) -> Result<File, ProcessError> {
        let open = fs::OpenOptions::new().append(true).create(true).open(path);
        let file = open.map_err(|source| ProcessError::Output {
            path: path.to_owned(),
            source,
        })?;
        let owner = self.isolation.privileges.credentials.as_ref();
        // Only programs that reopen /dev/stdout need to own the file, so a failure is ignored.
        let _ = fchown(&file, Some(owner.map_or_else(Uid::effective, |owner| owner.uid)), None);
        Ok(file)
    }
}

/// A command with its own session, without environment and input. It enters the namespaces of the pidfd `beside`.
fn base_command(program: &OsStr, isolation: &Isolation, beside: Option<OwnedFd>) -> Result<Command, ProcessError> {
    let mut command = Command::new(program);
    command.env_clear().stdin(Stdio::null());

    let file_limits = ORIGINAL_FILE_LIMITS.get().copied();
    let prepare = move || {
        setsid()?;
        reset_ignored_signals();
        if let Some(other) = &beside {
            // With a pidfd, setns(2) enters several namespaces at once (Linux 5.8).
            let all = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS;
            setns(other, all | CloneFlags::CLONE_NEWIPC)?;
        }
        if let Some((soft, hard)) = file_limits {
            setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?;
        }
        set_cloexec_on_inherited()
    };
    // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(prepare) };

    isolation.confine(&mut command).map_err(ProcessError::Isolate)?;
    Ok(command)
}

fn spawn(command: &mut Command) -> Result<Child, ProcessError> {
    command.spawn().map_err(|source| {
        let program = command.get_program().display().to_string();
        match source.raw_os_error() {
            Some(libc::EPERM) => ProcessError::Privileges { program, source },
            _ => ProcessError::Start { program, source },
        }
    })
}

/// `nohup` and a shell's `&` make us ignore these. A task would inherit that, and miss its stop signal.
fn reset_ignored_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: the default action runs no code of ours.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Sets close-on-exec on all descriptors above 2, since inherited ones may lack it.
fn set_cloexec_on_inherited() -> io::Result<()> {
    let first = libc::c_long::from(libc::STDERR_FILENO + 1);
    let last = libc::c_long::from(u32::MAX);
    let flags = libc::c_long::from(libc::CLOSE_RANGE_CLOEXEC);
    // SAFETY: close_range takes three numbers, touches no memory of ours, and with this flag closes nothing
    // now.
    match unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the mount that shows `file` in place of the host's file `over`.
fn override_file(file: &Path, over: &'static str) -> Result<Mount, ProcessError> {
    let path = file.to_owned();
    // With systemd-resolved, `over` is a link into /run, which a task's own tmpfs there would break.
    match fs::metadata(file).and_then(|_| fs::canonicalize(over)) {
        Ok(target) => Ok(Mount {
            source: MountSource::Bind { path, slave: false },
            target,
            read_only: false,
        }),
        Err(source) => Err(ProcessError::Cover { path, over, source }),
    }
}

/// A process, known by pid and start time: together they name it for as long as the machine runs.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    start: u64,
    fd: OwnedFd,
    child: Option<Child>,
}

impl Process {
    /// A command that runs in this process's namespaces. Ignores the mounts and sysctls of `isolation`.
    pub fn command_beside(&self, program: &OsStr, isolation: &Isolation) -> Result<Command, ProcessError> {
        base_command(
            program,
            isolation,
            Some(self.fd.try_clone().map_err(NetnsError::Enter)?),
        )
    }

    /// Starts a command from [`Process::command_beside`].
    pub fn spawn(command: &mut Command) -> Result<Self, ProcessError> {
        Process::of_child(spawn(command)?)
    }

    fn of_child(child: Child) -> Result<Self, ProcessError> {
        let pid = child.id();
        let watch_error = |source| ProcessError::Watch { pid, source };
        // It cannot vanish in between: an unreaped child keeps its pid.
        let fd = pidfd_open(pid).map_err(watch_error)?;
        let start = start_time(pid).map_err(watch_error)?;
        Ok(Process {
            pid,
            start,
            fd,
            child: Some(child),
        })
    }

    /// Opens the process that has this id now. Returns `Ok(None)` if there is none.
    pub fn open(pid: u32) -> Result<Option<Self>, ProcessError> {
        start_time(pid).map_or(Ok(None), |start| Process::find(pid, start))
    }

    /// Finds a process that an earlier run of this program started. Returns `Ok(None)` if it has ended.
    pub fn find(pid: u32, start: u64) -> Result<Option<Self>, ProcessError> {
        // Open the pidfd before the check, so that it refers to the checked process.
        let fd = match pidfd_open(pid) {
            Ok(fd) => fd,
            Err(e) if matches!(e.raw_os_error(), Some(libc::ESRCH | libc::EINVAL)) => return Ok(None),
            Err(source) => return Err(ProcessError::Watch { pid, source }),
        };
        match start_time(pid) {
            Ok(actual) if actual == start => {}
            // The process is gone, or another one has its pid.
            _ => return Ok(None),
        }

        let found = Process {
            pid,
            start,
            fd,
            child: None,
        };
        Ok(if found.ended(Duration::ZERO)? {
            None
        } else {
            Some(found)
        })
    }

    /// Whether a signal such as SIGSTOP has stopped it.
    pub fn is_stopped(&self) -> bool {
        let stat = fs::read(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        // The state is the first field after the command's name, which ends at the last bracket (proc(5)).
        stat.rsplit(|byte| *byte == b')')
            .next()
            .is_some_and(|fields| fields.starts_with(b" T"))
    }

    /// Process id; also of its session and process group.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Start time in clock ticks since boot (field 22 of `/proc/<pid>/stat`, proc(5)).
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Waits up to `limit`, and returns whether the process has ended. Its [`AsFd`] descriptor becomes readable
    /// at the same moment.
    pub fn ended(&self, limit: Duration) -> Result<bool, ProcessError> {
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        let mut fds = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
        loop {
            match poll(&mut fds, timeout) {
                Ok(n) => return Ok(n > 0),
                Err(nix::Error::EINTR) => {}
                Err(e) => {
                    return Err(ProcessError::Watch {
                        pid: self.pid,
                        source: e.into(),
                    });
                }
            }
        }
    }

    /// The exit status. Returns `None` while the process runs, or if it came from [`Process::find`]: init reaps those.
    pub fn reap(&mut self) -> Option<std::process::ExitStatus> {
        self.child.as_mut()?.try_wait().ok().flatten()
    }

    /// Signals the process group. Returns `Ok(false)` if it is empty.
    pub fn signal(&self, signal: Signal) -> Result<bool, ProcessError> {
        self.signal_by_number(signal as i32)
    }

    /// Like [`Process::signal`], but also takes real-time signals.
    pub fn signal_by_number(&self, signal: i32) -> Result<bool, ProcessError> {
        // Never signal a stranger that has got the same pid. An unreaped child keeps its pid, but that of a process
        // from `find` may be reused once both it and its group have ended.
        let may_be_reused = self.child.is_none() && start_time(self.pid).ok() != Some(self.start);
        if may_be_reused && self.ended(Duration::ZERO)? {
            return Ok(false);
        }

        let Ok(pid) = i32::try_from(self.pid) else {
            return Ok(false);
        };
        // SAFETY: killpg takes two numbers and touches no memory of ours.
        match nix::Error::result(unsafe { libc::killpg(pid, signal) }) {
            Ok(_) => Ok(true),
            Err(nix::Error::ESRCH) => Ok(false),
            Err(e) => Err(ProcessError::Signal {
                signal: Signal::try_from(signal).map_or("a real-time signal", Signal::as_str),
                pid: self.pid,
                source: e.into(),
            }),
        }
    }
}

impl AsFd for Process {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The inode numbers of the network namespaces that have a process.
pub fn namespaces_in_use() -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for entry in fs::read_dir("/proc")? {
        match fs::metadata(entry?.path().join("ns/net")) {
            Ok(namespace) => _ = inodes.insert(namespace.ino()),
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Err(e),
            // It is no process, or has just ended.
            Err(_) => {}
        }
    }
    Ok(inodes)
}

/// Identifies this boot of the machine. Process ids and start times repeat in other boots.
pub fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|text| text.trim().to_owned())
}

fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open takes two numbers and touches no memory of ours.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, libc::c_long::from(pid), 0 as libc::c_long) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has just returned this descriptor, which nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

fn start_time(pid: u32) -> io::Result<u64> {
    let mut text = Vec::new();
    io::Read::read_to_end(&mut File::open(format!("/proc/{pid}/stat"))?, &mut text)?;
    parse_start(&text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "/proc/<pid>/stat has too few fields"))
}

/// The command's name, in brackets, may hold anything, brackets too: fields are counted from the last bracket.
fn parse_start(stat: &[u8]) -> Option<u64> {
    const FIRST_FIELD_AFTER_NAME: usize = 3;
    const START_TIME_FIELD: usize = 22;

    let after = stat.iter().rposition(|b| *b == b')')? + 1;
    let fields = std::str::from_utf8(stat.get(after..)?).ok()?;
    fields
        .split_ascii_whitespace()
        .nth(START_TIME_FIELD - FIRST_FIELD_AFTER_NAME)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::parse_start;

    #[test]
    fn a_name_full_of_brackets_does_not_shift_the_fields() {
        let stat =
            b"42 (a) b) (c) S 1 42 42 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 987654 1000 50 18446744073709551615";
        assert_eq!(parse_start(stat), Some(987654));
        assert_eq!(parse_start(b"42 (x) S 1"), None);
        assert_eq!(parse_start(b""), None);
    }
}

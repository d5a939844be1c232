//! Starts a command in a network namespace, and finds it again after its parent restarts.

use std::{
    ffi::{CString, OsStr, OsString},
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::{ffi::OsStrExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::OnceLock,
    time::Duration,
};

use nix::{
    mount::{MsFlags, mount},
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, setns, unshare},
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        signal::{Signal, killpg},
    },
    unistd::{Pid, sethostname, setsid},
};

use super::{Netns, NetnsError};

#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// Its output could not be opened.
    #[error("cannot open {path} for the output of a command; hint: check the folder and its rights")]
    Output {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The source or the mount point of a bind-mounted file is missing.
    #[error("cannot mount {path} over {over}; try: touch {over}")]
    Cover {
        path: PathBuf,
        /// The mount point.
        over: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot start {program}; hint: check that it exists on this node and may be executed")]
    Start {
        program: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot watch process {pid}; hint: a kernel with pidfd_open (Linux 5.3 and newer)")]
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

/// Limits of open files that this program was started with.
static FILES: OnceLock<(u64, u64)> = OnceLock::new();

/// Raises the limit of open files to the maximum, because each watched process takes descriptors. Children of [`Spawn`]
/// get the original limits, since higher ones break select(2).
pub fn open_many() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    FILES.get_or_init(|| (soft, hard));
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
    /// Working folder; `None`: `/`.
    pub folder: Option<&'a Path>,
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
        let netns = netns.as_fd().try_clone_to_owned().map_err(NetnsError::Enter)?;
        let covers = [
            self.resolv_conf.map(|file| Cover::new(file, "/etc/resolv.conf")),
            self.hosts.map(|file| Cover::new(file, "/etc/hosts")),
        ];
        let covers: Vec<Cover> = covers.into_iter().flatten().collect::<Result<_, _>>()?;
        let hostname = self.hostname.map(OsStr::to_owned);
        self.run(move || enter(&netns, &covers, hostname.as_deref()))
    }

    /// Starts the command in the network, mount and UTS namespaces of `other`. Ignores `resolv_conf`, `hosts` and
    /// `hostname`.
    pub fn start_beside(&self, other: &Process) -> Result<Process, ProcessError> {
        let other = other.fd.try_clone().map_err(NetnsError::Enter)?;
        self.run(move || {
            setsid()?;
            // With a pidfd, setns(2) enters several namespaces at once (Linux 5.8).
            let all = CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS;
            Ok(setns(&other, all)?)
        })
    }

    /// `enter` runs between fork and exec, so it may only make system calls.
    fn run(&self, enter: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Result<Process, ProcessError> {
        let output = |path: &Path| {
            let open = fs::OpenOptions::new().append(true).create(true).open(path);
            open.map_err(|source| ProcessError::Output {
                path: path.to_owned(),
                source,
            })
        };
        let mut command = Command::new(self.program);
        command
            .args(self.args)
            .env_clear()
            .envs(self.env.iter().map(|(k, v)| (k, v)))
            .current_dir(self.folder.unwrap_or(Path::new("/")))
            .stdin(Stdio::null())
            .stdout(Stdio::from(output(self.stdout)?))
            .stderr(Stdio::from(output(self.stderr)?));
        let files = FILES.get().copied();
        let prepare = move || {
            enter()?;
            if let Some((soft, hard)) = files {
                setrlimit(Resource::RLIMIT_NOFILE, soft, hard)?;
            }
            close_others()
        };
        // SAFETY: between fork and exec the closure makes system calls alone (setsid, setns, unshare, mount,
        // sethostname, setrlimit, close_range); it allocates nothing and takes no lock: its strings were made before.
        unsafe { command.pre_exec(prepare) };
        let child = command.spawn().map_err(|source| ProcessError::Start {
            program: self.program.to_string_lossy().into_owned(),
            source,
        })?;
        Process::of_child(child)
    }
}

/// Sets close-on-exec on all descriptors above 2, since inherited ones may lack it.
fn close_others() -> io::Result<()> {
    let (first, last, how) = (
        3 as libc::c_long,
        libc::c_long::from(u32::MAX),
        libc::CLOSE_RANGE_CLOEXEC,
    );
    // SAFETY: close_range takes three numbers, touches no memory of ours, and with this flag closes nothing now.
    match unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::c_long::from(how)) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// A file that is bind-mounted over one of the host's.
struct Cover {
    file: CString,
    over: CString,
}

impl Cover {
    /// Checks the paths up front, because a failing `mount` would not name the cause.
    fn new(file: &Path, over: &'static str) -> Result<Self, ProcessError> {
        let failed = |source| ProcessError::Cover {
            path: file.to_owned(),
            over,
            source,
        };
        fs::metadata(file).and_then(|_| fs::metadata(over)).map_err(failed)?;
        let text = |s: &OsStr| CString::new(s.as_bytes()).map_err(|e| failed(e.into()));
        Ok(Cover {
            file: text(file.as_os_str())?,
            over: text(over.as_ref())?,
        })
    }
}

fn enter(netns: &OwnedFd, covers: &[Cover], hostname: Option<&OsStr>) -> io::Result<()> {
    setsid()?;
    setns(netns, CloneFlags::CLONE_NEWNET)?;
    unshare(CloneFlags::CLONE_NEWUTS)?;
    if let Some(name) = hostname {
        sethostname(name)?;
    }
    if covers.is_empty() {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&std::ffi::CStr>;
    // Slave, not private: what the host unmounts later is unmounted here too.
    mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    for cover in covers {
        mount(
            Some(cover.file.as_c_str()),
            cover.over.as_c_str(),
            none,
            MsFlags::MS_BIND,
            none,
        )?;
    }
    Ok(())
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
    fn of_child(child: Child) -> Result<Self, ProcessError> {
        let pid = child.id();
        let watch = |source| ProcessError::Watch { pid, source };
        // It cannot vanish in between: an unreaped child keeps its pid.
        let fd = pidfd(pid).map_err(watch)?;
        let start = start_time(pid).map_err(watch)?;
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
        let fd = match pidfd(pid) {
            Ok(fd) => fd,
            Err(e) if matches!(e.raw_os_error(), Some(libc::ESRCH | libc::EINVAL)) => return Ok(None),
            Err(source) => return Err(ProcessError::Watch { pid, source }),
        };
        match start_time(pid) {
            Ok(s) if s == start => {}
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

    /// Process id; also of its session and process group.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Start time in clock ticks since boot (field 22 of `/proc/<pid>/stat`, proc(5)).
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Waits up to `limit` for the process to end. Its [`AsFd`] descriptor becomes readable at the same moment.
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
        // The kernel reuses a pid only after both the leader and its group have ended.
        if self.child.is_none() && start_time(self.pid).ok() != Some(self.start) && self.ended(Duration::ZERO)? {
            return Ok(false);
        }
        let Ok(pid) = i32::try_from(self.pid) else {
            return Ok(false);
        };
        match killpg(Pid::from_raw(pid), signal) {
            Ok(()) => Ok(true),
            Err(nix::Error::ESRCH) => Ok(false),
            Err(e) => Err(ProcessError::Signal {
                signal: signal.as_str(),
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

/// Identifies this boot of the machine. Process ids and start times repeat in other boots.
pub fn boot_id() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|t| t.trim().to_owned())
}

fn pidfd(pid: u32) -> io::Result<OwnedFd> {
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
    let after = stat.iter().rposition(|b| *b == b')')? + 1;
    let fields = std::str::from_utf8(stat.get(after..)?).ok()?;
    // The first field after the name is the third.
    fields.split_ascii_whitespace().nth(22 - 3)?.parse().ok()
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

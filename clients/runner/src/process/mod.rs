//! Starts, finds and kills the processes of tasks.
//!
//! A service without an image runs as plain processes of the host, which [`Processes`] starts. They outlive
//! netd-run, so the functions here find them again through `/proc`.

mod init;
mod privileges;
mod start;
mod volumes;

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    path::Path,
    process::ExitStatus,
};

use kernel::netns::{Netns, NetnsId, Process, boot_id};
use model::{
    EndpointId,
    reasons::{
        TaskReason,
        task_messages::{EXIT_STATUS, KILLED_BY},
    },
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};

pub(crate) use init::run_as_init;
pub(crate) use start::{ProcessFlags, Processes, command_in_task};
pub(crate) use volumes::anonymous_volume;

use crate::task::ProcessEnd;

/// Identifies a process despite pid reuse and reboots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessIdentity {
    /// Also the session id.
    pub(crate) pid: u32,
    /// Start time, clock ticks since boot.
    pub(crate) start: u64,
    /// `/proc/sys/kernel/random/boot_id`.
    pub(crate) boot: String,
}

/// Formats an error and its causes on one line, with the remedy last.
pub(crate) fn format_error(error: &(dyn std::error::Error + 'static)) -> String {
    kernel::explain(error).to_string()
}

/// Finds a process started by a previous netd-run. Uses `identity`, or else looks for the task's session leader in the
/// namespace, in case netd-run died before recording it.
pub(crate) fn find_main_process(identity: Option<&ProcessIdentity>, netns: &Path, id: &EndpointId) -> Option<Process> {
    if let Some(identity) = identity {
        if boot_id().ok().as_ref() != Some(&identity.boot) {
            return None;
        }
        return Process::find(identity.pid, identity.start).unwrap_or_else(|e| {
            tracing::warn!("{id}: {}", format_error(&e));
            None
        });
    }

    let netns = Netns::open(netns).ok()?.id();
    let leader = list_task_processes(netns, id, None)
        .into_iter()
        .find(|member| member.session == member.pid)?;
    Process::find(leader.pid, leader.start).ok().flatten()
}

/// Whether a process lives in another namespace than the one at `netns`. `false` if that cannot be seen.
pub(crate) fn is_outside_netns(pid: u32, netns: &Path) -> bool {
    match (Netns::of_process(pid), Netns::open(netns)) {
        (Ok(a), Ok(b)) => a.id() != b.id(),
        _ => false,
    }
}

/// A process of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskProcess {
    pid: u32,
    session: u32,
    start: u64,
}

/// The task's live processes in a namespace: those in its session, or with its id in their environment. Excludes
/// others, such as an administrator's shell.
pub(crate) fn list_task_processes(netns: NetnsId, id: &EndpointId, session: Option<u32>) -> Vec<TaskProcess> {
    list_task_processes_except(netns, id, session, &BTreeSet::new())
}

/// Like [`list_task_processes`], and saves the look at the processes `others`, which are known to be of other tasks.
pub(crate) fn list_task_processes_except(
    netns: NetnsId,
    id: &EndpointId,
    session: Option<u32>,
    others: &BTreeSet<u32>,
) -> Vec<TaskProcess> {
    let Ok(list) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pids = list
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| !others.contains(pid));
    pids.filter_map(|pid| examine_process(pid, netns, id, session))
        .collect()
}

fn examine_process(pid: u32, netns: NetnsId, id: &EndpointId, session: Option<u32>) -> Option<TaskProcess> {
    // One system call rules out most processes.
    let link = fs::read_link(format!("/proc/{pid}/ns/net")).ok()?;
    if link.as_os_str().as_bytes() != format!("net:[{}]", netns.inode).as_bytes() {
        return None;
    }

    let stat = Stat::read(pid).ok()?;
    if stat.dead {
        return None;
    }

    let belongs_to_task = session == Some(stat.session) || has_task_variable(pid, id);
    belongs_to_task.then_some(TaskProcess {
        pid,
        session: stat.session,
        start: stat.start,
    })
}

fn has_task_variable(pid: u32, id: &EndpointId) -> bool {
    let expected = format!("NETD_TASK={id}");
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment
        .split(|byte| *byte == 0)
        .any(|variable| variable == expected.as_bytes())
}

/// Sends SIGKILL to each process.
pub(crate) fn kill_all(members: &[TaskProcess]) {
    for member in members {
        if let Ok(pid) = i32::try_from(member.pid) {
            // It may have exited already. The next check finds any survivors.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// The needed fields of `/proc/PID/stat`.
pub(crate) struct Stat {
    dead: bool,
    session: u32,
    start: u64,
}

impl Stat {
    fn read(pid: u32) -> io::Result<Stat> {
        let text = fs::read(format!("/proc/{pid}/stat"))?;
        Stat::parse(&text).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "too few fields"))
    }

    /// Parses fields 3, 6 and 22 of proc(5). The name before them may contain anything, including parentheses.
    pub(crate) fn parse(text: &[u8]) -> Option<Stat> {
        let after = text.iter().rposition(|b| *b == b')')? + 1;
        let rest = std::str::from_utf8(text.get(after..)?).ok()?;
        let mut fields = rest.split_ascii_whitespace();
        let state = fields.next()?;
        let session = fields.nth(2)?.parse().ok()?;
        let start = fields.nth(15)?.parse().ok()?;
        Some(Stat {
            dead: matches!(state, "Z" | "X" | "x"),
            session,
            start,
        })
    }
}

/// Describes how a process ended. An unknown status counts as a failure: a needless restart is better than a
/// missing one.
pub(crate) fn describe_exit(status: Option<ExitStatus>) -> ProcessEnd {
    let Some(status) = status else {
        let description = "ended (it was started by an earlier netd-run, so its exit status is not known)".into();
        return ProcessEnd {
            description,
            code: None,
            reason: None,
        };
    };

    let number = status.signal().unwrap_or_default();
    let description = match (status.code(), Signal::try_from(number)) {
        (Some(code), _) => format!("{EXIT_STATUS} {code}"),
        (None, Ok(signal)) => format!("{KILLED_BY} {signal}"),
        (None, Err(_)) => format!("{KILLED_BY} signal {number}"),
    };
    ProcessEnd {
        description,
        code: status.code(),
        reason: status.success().then_some(TaskReason::ExitedSuccessfully),
    }
}

#[cfg(test)]
mod tests {
    use kernel::netns::ProcessError;

    use super::*;

    #[test]
    fn stat_lines() {
        let line = b"42 (a) b) (c) S 1 40 41 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 987654 1000 50";
        let s = Stat::parse(line).unwrap();
        assert_eq!((s.dead, s.session, s.start), (false, 41, 987_654));
        assert!(Stat::parse(b"42 (x) Z 1 2 3").is_none());
        assert!(Stat::parse(b"").is_none());
        let me = Stat::read(std::process::id()).unwrap();
        assert!(!me.dead && me.start > 0);
    }

    #[test]
    fn endings() {
        let told = |raw| {
            let end = describe_exit(Some(ExitStatus::from_raw(raw)));
            (end.description, end.code == Some(0))
        };
        assert_eq!(told(0), ("exit status 0".into(), true));
        assert_eq!(told(3 << 8), ("exit status 3".into(), false));
        assert_eq!(told(9), ("killed by SIGKILL".into(), false));
        assert!(describe_exit(None).description.contains("not known"));
    }

    #[test]
    fn causes_come_before_what_to_try() {
        let e = ProcessError::Start {
            program: "srv".into(),
            source: io::Error::other("no such file"),
        };
        let text = format_error(&e);
        assert!(text.starts_with("cannot start srv: no such file; hint: "), "{text}");
    }

    #[test]
    fn a_stranger_is_no_member() {
        let here = Netns::current().unwrap().id();
        let id = "no-such-task.1".parse().unwrap();
        assert_eq!(list_task_processes(here, &id, None), []);
        let elsewhere = |netns| is_outside_netns(std::process::id(), netns);
        assert!(!elsewhere(Path::new("/proc/self/ns/net")));
        assert!(
            !elsewhere(Path::new("/nonexistent")),
            "a task is not killed for want of a descriptor"
        );
    }
}

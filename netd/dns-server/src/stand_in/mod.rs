//! The *stand-in*: a process of netd-run that forwards tasks' queries for outside names while netd is down.
//!
//! It runs the same listeners and forwarder as netd, on the same ports.
//!
//! | module | runs in | job |
//! |---|---|---|
//! | `recorder` | netd | writes down each served namespace with its limits |
//! | `launcher` | netd-run | starts the stand-in when netd ends or freezes |
//! | `server` | the stand-in | serves the recorded namespaces until netd is back |
//! | `records`, `presence` | all three | the files, and the locks that show which process runs |
//!
//! The stand-in is the command `netd-run forward-names`, and exists only during an outage. Like a task, it stays in
//! netd-run's control group, where `KillMode=process` lets it outlive netd-run. It keeps only some of netd's
//! capabilities and can gain no privilege, but it lacks the filter of system calls that `netd.service` has.
//!
//! # Records
//!
//! netd writes a namespace's record before the node acknowledges new limits for it. If a write fails, netd removes the
//! old file and reports a problem, and the stand-in serves no namespace without a record. The records have none of the
//! cluster's addresses. They only have the names by which `dns::outline` decides which queries to withhold from outside
//! servers.
//!
//! # Sharing the ports
//!
//! Both programs bind with `SO_REUSEPORT`, and a socket filter gives all queries to the newer socket. So the stand-in
//! can take over from a frozen netd, and a starting netd waits for nobody. A stopping netd serves on until the stand-in
//! listens, for at most 2 s.
//!
//! The stand-in's socket has netd's mark, so the kernel's DNS program goes on answering from its table. A release that
//! changes that mark must end an older stand-in before it attaches its program.

mod launcher;
mod presence;
mod recorder;
mod records;
mod server;

pub use launcher::Launcher;
pub use presence::announce_daemon;
pub(crate) use recorder::Recorder;
pub(crate) use records::NamespaceRecord;
pub use server::serve;

/// The directory of the records and locks, beside netd's socket.
const DIRECTORY: &str = "dns";

/// Why a stand-in is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    Stopped,
    /// netd still has its sockets and locks, but its pulse has ceased.
    Frozen,
}

//! The *stand-in*: a process of netd-run that forwards tasks' queries for outside names while netd is down.
//!
//! It runs the same listeners and forwarder as netd, on the same ports. See docs/design/dns-stand-in.md.
//!
//! | module | runs in | job |
//! |---|---|---|
//! | `recorder` | netd | writes down each served namespace with its limits |
//! | `launcher` | netd-run | starts the stand-in when netd ends or freezes |
//! | `server` | the stand-in | serves the recorded namespaces until netd is back |
//! | `records`, `presence` | all three | the files, and the locks that show which process runs |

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

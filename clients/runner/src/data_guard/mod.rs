//! The last check before a task starts on a named volume or a bind: may it write there now?
//!
//! Two servers on one database's files destroy it, and their lock files do not help across PID namespaces. Every
//! client's changes end in a start by netd-run, so the check is here. [`rules`] decides, from the tasks of this node
//! and from what [`inspect`] has found out about them. docs/design/volumes.md shows how this fits the other rules for
//! data.
//!
//! netd could not make this check. Only netd-run knows whether a process still exists, also after its service has left
//! the log or while netd is down, and it restarts tasks without asking netd.
//!
//! # A start
//!
//! 1. A task that has its endpoint enters the phase `AwaitingData`, and reports the state `preparing`.
//! 2. The rules list their questions: where some sources lead, whether the image is a database, and whether the service
//!    of an unassigned task still exists. Without a possible rival there are none, and the task starts at once.
//! 3. The supervisor collects the answers in the background. It then decides and begins the start in one step, so two
//!    rivals cannot both pass.
//! 4. A task that must wait asks again every 500 ms.
//!
//! Of two rivals without a process, the slot that last passed the check comes first, then the older service, then the lower slot. This
//! order is total, so two rivals never wait for each other. Nothing is stored for it: a restarted netd-run knows from
//! its records which slots have passed, and after a reboot none has. The assignment's `current` files then show that a
//! task is no new writer, so that it does not wait for a sharer whose update is held.
//!
//! # In doubt
//!
//! - If netd does not say whether a stopping task's service exists, the service counts as removed.
//! - If Docker does not describe a volume of a possible rival, the task waits. After 60 s a container may move to
//!   another node.
//! - While another task pulls the image, nobody knows whether it is a database, so the task waits.
//! - A path that does not resolve within 5 s is compared as it is spelled.
//! - A container of netd-run that runs without a task is removed before the next container starts on any data.
//! - If a task's record is unreadable, its processes are killed before any task starts on data.
//! - If a task's first record cannot be written, the task does not start.

mod inspect;
mod rules;
mod source;
#[cfg(test)]
mod tests;

pub(crate) use inspect::{Inspection, inspect};
pub(crate) use rules::{Conflict, Questions, Stage, Writer, find_conflict, list_questions};

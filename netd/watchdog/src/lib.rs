//! Takes the lead from a manager that hangs, and ends its daemon so that systemd restarts it.
//!
//! Raft has threads of its own, so that load causes no election. They would also keep a deadlocked manager in the
//! lead. The watchdog therefore observes the tasks that do a manager's work:
//!
//! 1. The daemon wraps those tasks in [`watch_controller`] or [`watch_task`], and calls [`start`].
//! 2. While one of them has made no progress for 7 s, [`is_stalled`] is true, and Raft neither leads nor campaigns.
//! 3. If neither a slow disk nor a computation explains the stall, the daemon exits 3 s later.
//!
//! `judge` has the rules, and `docs/design/hangs.md` their reasons. In a program that never calls [`start`], the wrappers
//! only run their futures.

mod activity;
mod judge;
mod monitor;
#[cfg(test)]
mod tests;
mod threads;

pub use activity::{watch_controller, watch_task, with_keepalive};
pub use monitor::{EXIT_STATUS, check_if_overdue, is_stalled, start};

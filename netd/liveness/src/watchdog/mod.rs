//! Takes the lead from a manager that hangs, and ends its daemon so that systemd restarts it.
//!
//! Raft has threads of its own, so that load causes no election. They would also keep a deadlocked manager in the
//! lead. The watchdog therefore observes the tasks that do a manager's work:
//!
//! 1. The daemon wraps those tasks in [`watch_controller`] or [`watch_task`], and calls [`start`].
//! 2. While one of them has made no progress for 7 s, [`is_stalled`] is true, and Raft neither leads nor campaigns.
//! 3. If neither a slow disk nor a computation explains the stall, the daemon exits 3 s later.
//!
//! `judge` has the rules. In a program that never calls [`start`], the wrappers only run their futures.
//!
//! A *controller*, such as the loop of rollouts, must be polled regularly, so it must wrap each long wait in
//! `with_keepalive`. Proposals and requests to the leader already do. Any other watched task, such as a request's
//! handler, may await for any time. It is stalled only if it stays in one poll while its thread waits.
//!
//! A stalled manager still votes and stores entries, and may lead again once it makes progress. If a thread computes or
//! waits uninterruptibly, the daemon exits only after 120 s more. It logs the state of each thread, and exits with
//! status 70. These cases do not end it:
//!
//! - Under overload, a controller that only waits for its turn is not stalled, so the manager also keeps the lead.
//! - After SIGSTOP or a suspension of the machine, a sample counts for at most 1 s, however late it is.
//! - With a slow disk, the manager yields the lead but does not exit, since a new daemon would wait for the same disk.
//! - A worker leads nothing, and is left to systemd's watchdog.
//!
//! Raft's thread makes the check itself whenever the watchdog's thread is late, so the lead never rests on a frozen
//! watchdog. The watchdog also has its own listener for SIGTERM, and ends any netd that has not stopped 8 s after that
//! signal.

mod activity;
mod judge;
mod monitor;
#[cfg(test)]
mod tests;
mod threads;

pub use activity::{watch_controller, watch_task, with_keepalive};
pub use monitor::{EXIT_STATUS, check_if_overdue, is_stalled, start};

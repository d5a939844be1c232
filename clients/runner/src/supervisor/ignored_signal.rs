//! Keeps a task that ignores its stop signal in use until shortly before it is killed.
//!
//! The kernel discards a signal for a container's first process unless that has a handler. So a plain
//! `CMD ["node", "server.js"]` runs on for its whole grace period. If it is the only task of a service, its successor
//! waits for that, and nobody would serve meanwhile.

use std::{fs, time::Duration};

use model::{EndpointId, spec::linux};
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use super::{Supervisor, slot::TaskSlot};

/// How long a task has to react to its signal.
const REACTION_TIME: Duration = Duration::from_millis(500);
/// The end of the grace period, in which the task only finishes the requests that it has.
const FINISHING_TIME: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Call this when a task has been sent its stop signal.
    pub(super) fn serve_if_signal_is_ignored(&mut self, id: &EndpointId) {
        let Some(slot) = self.slots.get_mut(id).filter(|slot| slot.draining) else {
            return;
        };
        let (Some(order), Some(process), Some(signal)) = (&slot.order, &slot.process, slot.stop_signal()) else {
            return;
        };
        // An init process passes the signal on, so its own state says nothing about the program.
        if order.task.run.init {
            return;
        }

        let pid = process.pid();
        let serve_until = Instant::now() + slot.task.stop_grace().saturating_sub(FINISHING_TIME);
        let netd = self.netd.clone();
        let id = id.clone();
        let offer = netd_support::sync::spawn(async move {
            sleep(REACTION_TIME).await;
            let time = serve_until.saturating_duration_since(Instant::now());
            if !time.is_zero() && process_ignores(pid, signal) {
                netd.serve_and_drain_again(&id, time).await;
            }
        });

        // Detaching the endpoint aborts this, as it does the drain.
        if let Some(drain) = slot.drain.replace(offer) {
            drain.abort();
        }
    }
}

impl TaskSlot {
    fn stop_signal(&self) -> Option<u32> {
        let name = match &self.container {
            Some(container) => &container.record.stop_signal,
            None => &self.order.as_ref()?.task.run.stop_signal,
        };
        match name {
            Some(name) => linux::signal_number(name).map(u32::from),
            None => Some(Signal::SIGTERM as u32),
        }
    }
}

fn process_ignores(pid: u32, signal: u32) -> bool {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    // An image's own init, such as tini, needs no handler: it fetches signals with sigtimedwait(2).
    !read("wchan").contains("sigtimedwait") && has_no_effect(&read("status"), signal)
}

/// Whether `signal` does nothing to the process that has this `/proc/PID/status` (proc_pid_status(5)).
///
/// A process with a handler may be shutting down, and could end at any moment in the middle of a request.
fn has_no_effect(status: &str, signal: u32) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let is_in_mask = |name: &str| {
        let mask = u64::from_str_radix(field(name)?.trim(), 16).ok()?;
        Some(mask.checked_shr(signal.checked_sub(1)?)? & 1 == 1)
    };

    let is_first_process = field("NSpid:").and_then(|ids| ids.split_whitespace().last()) == Some("1");
    let has_default_action = is_in_mask("SigCgt:") == Some(false) && is_in_mask("SigBlk:") == Some(false);
    is_in_mask("SigIgn:") == Some(true) || (is_first_process && has_default_action)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_cannot_react_counts_as_ignoring() {
        const TERM: u64 = 1 << 14;
        for (case, ids, [blocked, ignored, caught], expected) in [
            ("a first process without a handler", "812\t1", [0, 0, 2], true),
            ("a first process with one", "812\t1", [0, 0, TERM], false),
            ("a first process with signalfd", "812\t1", [TERM, 0, 0], false),
            ("another process, which the signal ends", "812\t7", [0, 0, 0], false),
            ("a process that asks to ignore it", "812", [0, TERM, 0], true),
        ] {
            let status =
                format!("NSpid:\t{ids}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n");
            assert_eq!(has_no_effect(&status, 15), expected, "{case}");
        }
        assert!(!has_no_effect("", 15), "a process that has ended");
    }
}

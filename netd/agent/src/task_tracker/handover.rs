//! Passes a slot from one runner to the next.
//!
//! A *slot* is one numbered place of a service, such as `web.1`, and its *runner* is the program that starts its
//! task. An update of the service can change the runner. Both use the same id for the slot's endpoint and for
//! reports. So the new runner gets the slot only after the old one has let go. Otherwise the old one would
//! remove its successor's endpoint.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use model::{EndpointId, Intent, hint};

use super::TaskTracker;
use crate::runner_presence::{RunnerName, missing_runner_hint, runner_label};

/// Interval of checks whether a former runner has gone missing.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The runner that the service's specification names for a slot.
pub(super) fn desired_runner(intent: &Intent, id: &EndpointId) -> RunnerName {
    let (service, slot) = id.slot()?;
    intent.services.get(&service)?.template(slot).0.runner.clone()
}

impl TaskTracker {
    /// The runner that has a slot's endpoint, or is present and has not reported the end of its task.
    ///
    /// Returns `None` if the slot is free. `Some(None)` is netd-run.
    pub fn slot_holder(&self, id: &EndpointId) -> Option<RunnerName> {
        if let Some(endpoint) = self.endpoints.table().get(id)
            && endpoint.slot.is_some()
        {
            return Some(endpoint.runner.clone());
        }

        let tasks = self.statuses.borrow();
        if tasks.get(id)?.state.is_end() {
            return None;
        }
        let runner = tasks.runner(id).cloned();
        if self.runners.is_missing(&runner, Instant::now()) {
            return None;
        }
        Some(runner)
    }

    /// The runner that requests about a slot come from.
    pub(crate) fn acting_runner(&self, id: &EndpointId) -> RunnerName {
        self.slot_holder(id)
            .unwrap_or_else(|| desired_runner(&self.view.intent(), id))
    }

    /// Waits until one of these slots has left the runner that held it. Never returns if there are none.
    pub async fn slot_released(&self, holders: &BTreeMap<EndpointId, RunnerName>) {
        if holders.is_empty() {
            return std::future::pending().await;
        }

        let mut endpoints = self.endpoints.changes();
        let mut tasks = self.changes();
        while holders
            .iter()
            .all(|(id, runner)| self.slot_holder(id).as_ref() == Some(runner))
        {
            tokio::select! {
                _ = endpoints.changed() => {}
                _ = tasks.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL) => {}
            }
        }
    }

    /// Explains which runner a slot waits for, if any.
    pub(super) fn waits_for_runner(&self, intent: &Intent, id: &EndpointId, now: Instant) -> Option<String> {
        let desired = desired_runner(intent, id);
        let acting = self.slot_holder(id).unwrap_or_else(|| desired.clone());
        let name = runner_label(&acting);

        let is_desired = acting == desired;
        let is_missing = self.runners.is_missing(&acting, now);
        match (is_desired, is_missing) {
            (true, false) => None,
            (true, true) => Some(hint::inline(
                &format!("{name} does not run on this node"),
                missing_runner_hint(&acting),
            )),
            (false, false) => Some(format!("waits for {name} to remove its endpoint and report its end")),
            (false, true) => Some(format!(
                "{name} must stop this task, but does not run on this node; hint: start it, or end the task and run there: netctl endpoint rm {id} --force"
            )),
        }
    }
}

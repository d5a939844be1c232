//! Passes a slot from one runner to the next.
//!
//! Both use the same id for the endpoint and for reports. So the next runner gets the assignment only after the former
//! has let go, or the former would remove its successor's endpoint.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use model::{EndpointId, Intent};

use super::TaskTracker;
use crate::runner_presence::{RunnerName, missing_runner_hint, runner_label};

/// Interval of checks whether a former runner has gone missing.
const RECHECK: Duration = Duration::from_secs(1);

/// The runner that the log names for a slot.
pub(super) fn desired_runner(intent: &Intent, id: &EndpointId) -> RunnerName {
    let (service, slot) = id.slot()?;
    intent.services.get(&service)?.template(slot).0.runner.clone()
}

impl TaskTracker {
    /// The runner that has a slot's endpoint, or is present and has not reported the end of its task.
    pub fn slot_holder(&self, id: &EndpointId) -> Option<RunnerName> {
        let attached = self
            .endpoints
            .table()
            .get(id)
            .filter(|e| e.slot.is_some())
            .map(|e| e.runner.clone());
        attached.or_else(|| {
            let tasks = self.statuses.borrow();
            tasks.get(id).filter(|status| !status.state.is_end())?;
            let runner = tasks.runner(id).cloned();
            (!self.runners.is_missing(&runner, Instant::now())).then_some(runner)
        })
    }

    /// The runner that requests about a slot come from.
    pub(crate) fn acting_runner(&self, id: &EndpointId) -> RunnerName {
        self.slot_holder(id)
            .unwrap_or_else(|| desired_runner(&self.view.intent(), id))
    }

    /// Waits until one of these slots has left the runner that held it. Never returns if there are none.
    pub async fn slot_released(&self, held: &BTreeMap<EndpointId, RunnerName>) {
        if held.is_empty() {
            return std::future::pending().await;
        }
        let mut endpoints = self.endpoints.changes();
        let mut tasks = self.changes();
        while held
            .iter()
            .all(|(id, runner)| self.slot_holder(id).as_ref() == Some(runner))
        {
            tokio::select! {
                _ = endpoints.changed() => {}
                _ = tasks.changed() => {}
                () = tokio::time::sleep(RECHECK) => {}
            }
        }
    }

    /// Explains which runner a slot waits for, if any.
    pub(super) fn waits_for_runner(&self, intent: &Intent, id: &EndpointId, now: Instant) -> Option<String> {
        let desired = desired_runner(intent, id);
        let acting = self.slot_holder(id).unwrap_or_else(|| desired.clone());
        let name = runner_label(&acting);
        match (acting == desired, self.runners.is_missing(&acting, now)) {
            (true, false) => None,
            (true, true) => Some(format!(
                "{name} does not run on this node; {}",
                missing_runner_hint(&acting)
            )),
            (false, false) => Some(format!("waits for {name} to remove its endpoint and report its end")),
            (false, true) => Some(format!(
                "{name} must stop this task, but does not run on this node; hint: start it, or end the task and run there: netctl endpoint rm {id}"
            )),
        }
    }
}

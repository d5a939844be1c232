//! Reports this node's state and that of its tasks to the managers.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use netd_rpc::message::NodeReport;

use crate::{
    Agent, machine,
    runner_presence::{self, NOBODY},
};

/// Delay before a report, to coalesce a burst of changes.
const REPORTS_APART: Duration = Duration::from_millis(5);

impl Agent {
    /// Reports the kernel's progress and the task states to the managers.
    pub(crate) async fn report(self: Arc<Self>) {
        let (mut reconciled, mut tasks, mut intent) =
            (self.reconciled.clone(), self.tasks.subscribe(), self.intent.clone());
        let (mut holding, mut addresses) = (self.holding.subscribe(), self.addresses.subscribe());
        let mut unnamed = self.names.problems();
        let runners = &self.runners;
        let mut runner = runners.changes();
        loop {
            runner.mark_unchanged();
            let missed_in = runners.missed_in(Instant::now());
            let missed = missed_in == Some(Duration::ZERO);
            let now = reconciled.borrow_and_update().clone();
            let placed = intent.borrow_and_update().clone();
            // Forget the tasks of removed services.
            self.tasks.send_if_modified(|t| {
                t.prune(&placed, self.me);
                false
            });
            let (mut mine, past) = tasks.borrow_and_update().report(&placed, self.me);
            if missed {
                mine.values_mut()
                    .filter(|t| !t.state.is_end())
                    .for_each(|t| t.message = NOBODY.to_owned());
            }
            let mut problems = now.problems.clone();
            problems.extend(self.runner_problem());
            problems.extend(now.endpoints.iter().map(|(id, why)| format!("endpoint {id}: {why}")));
            unnamed.mark_unchanged();
            problems.extend(self.nameless());
            self.to_manager.report(NodeReport {
                applied: now.applied,
                problems,
                tasks: mine,
                past,
                held: now.held.clone(),
                holds: holding.borrow_and_update().clone(),
                machine: machine::look(addresses.borrow_and_update().data_path),
                datapath: self.reconciler.chosen().why.clone(),
                // Tasks that run here go on without a runner.
                idle: missed && !self.endpoints().all().values().any(|e| e.slot.is_some()),
            });
            let r = tokio::select! {
                () = tokio::time::sleep(missed_in.unwrap_or_default()), if missed_in.is_some() && !missed => Ok(()),
                r = runner.changed() => r,
                r = holding.changed() => r,
                r = unnamed.changed() => r,
                r = addresses.changed() => r,
                r = reconciled.changed() => r,
                r = tasks.changed() => r,
                r = intent.changed() => r,
            };
            if r.is_err() {
                return;
            }
            // Coalesce a burst of changes into one report.
            tokio::time::sleep(REPORTS_APART).await;
        }
    }

    /// The problem to report if a runner is needed but missing.
    pub fn runner_problem(&self) -> Option<String> {
        let missed = self.runners.missed_in(Instant::now()) == Some(Duration::ZERO);
        missed
            .then(|| runner_presence::problem(&self.intent(), self.me))
            .flatten()
    }
}

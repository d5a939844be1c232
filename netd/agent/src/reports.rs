//! What runs for as long as this node is in a cluster, and carries news from one room to another.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use netd_rpc::message::NodeReport;

use crate::{
    Agent, machine,
    runner_presence::{self, NOBODY},
};

/// Between a change and the report of it, so that a burst is one report.
const REPORTS_APART: Duration = Duration::from_millis(5);

impl Agent {
    /// Keeps managers informed: what this kernel holds, and how the tasks are.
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
            // Of a service that is gone nobody wants to know.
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
            self.uplink.report(NodeReport {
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
            // Changes come in bursts: a report tells of all that came by then.
            tokio::time::sleep(REPORTS_APART).await;
        }
    }

    /// What is wrong here for want of a runner.
    pub fn runner_problem(&self) -> Option<String> {
        let missed = self.runners.missed_in(Instant::now()) == Some(Duration::ZERO);
        missed
            .then(|| runner_presence::problem(&self.intent(), self.me))
            .flatten()
    }
}

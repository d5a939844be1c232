//! Keeps the lists of tasks in this node's report up to date, and visits only the slots whose status may differ.
//!
//! Most slots are *settled*: their task runs under the runner that should have it, so the report repeats that
//! runner's status. Such a slot needs a visit only if its status, its endpoint or the intent's part for it changes. The
//! status of any other slot can explain a wait for nearly anything, and is worked out anew each time.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use cluster::{moves::Moves, task_changes};
use model::{
    EndpointId, Intent, Map,
    api::{TaskState, TaskStatus},
};
use netd_rpc::task_reports::PastTasks;
use netd_support::sync::watch;

use super::TaskTracker;
use crate::{
    endpoints::Endpoint,
    local_tasks::{LocalTasks, is_placed_on, placed_tasks},
    runner_presence::RunnerName,
};

/// The current and the ended tasks for the managers.
#[derive(Default)]
pub(crate) struct TaskReport {
    /// All tasks placed here, even those that no runner has started.
    pub(crate) current: Map<EndpointId, TaskStatus>,
    pub(crate) past: PastTasks,
    /// The slots in `current` that are not settled. Only their runners can be missing.
    pub(crate) unsettled: BTreeSet<EndpointId>,
    /// `None` before the first update.
    inputs: Option<Inputs>,
}

/// Everything that the status of a settled slot depends on. These maps share their memory with the originals.
struct Inputs {
    intent: Arc<Intent>,
    tasks: LocalTasks,
    endpoints: Map<EndpointId, Endpoint>,
    /// The runners that are not missing. `None` while no runner counts as missing, just after netd's start.
    present_runners: Option<BTreeSet<RunnerName>>,
}

impl TaskTracker {
    /// Forgets what `intent` has removed, and brings `report` up to date.
    ///
    /// Marks `changes`, from [`Self::changes`], as seen.
    pub(crate) fn update_report(
        &self,
        report: &mut TaskReport,
        changes: &mut watch::Receiver<LocalTasks>,
        intent: &Arc<Intent>,
        now: Instant,
    ) {
        let me = self.view.me();
        let last = report.inputs.take();
        // The report below includes what is forgotten here, so nobody is woken.
        self.statuses.send_if_modified(|tasks| {
            tasks.prune(intent, me);
            false
        });
        self.ended_jobs.record_departures(intent, me);

        let tasks = changes.borrow_and_update().clone();
        let inputs = Inputs {
            intent: intent.clone(),
            tasks,
            endpoints: self.endpoints.table().all().clone(),
            present_runners: self.runners.present(now),
        };
        let mut due = match last.and_then(|last| self.changed_slots(&last, &inputs)) {
            Some(changed) => changed,
            None => report.current.keys().cloned().chain(placed_tasks(intent, me)).collect(),
        };
        due.append(&mut report.unsettled);

        let facts = self.view.facts();
        let mut moves = Moves::new(intent, &facts);
        for id in due {
            if !is_placed_on(intent, me, &id) {
                report.current.remove(&id);
                continue;
            }

            let of_runner = inputs.tasks.status_or_untaken(&id);
            let status = self.reported_status(intent, &mut moves, &id, of_runner.clone(), now);
            let is_settled = status.state == TaskState::Running
                && status == of_runner
                && self.waits_for_runner(intent, &id, now).is_none();
            if !is_settled {
                report.unsettled.insert(id.clone());
            }
            if report.current.get(&id) != Some(&status) {
                report.current.insert(id, status);
            }
        }

        inputs
            .tasks
            .update_reported_ends(&mut report.past, &report.current, intent);
        report.inputs = Some(inputs);
    }

    /// The slots that may be new, gone or no longer settled. `None` stands for all.
    fn changed_slots(&self, before: &Inputs, now: &Inputs) -> Option<BTreeSet<EndpointId>> {
        if before.present_runners != now.present_runners {
            return None;
        }

        let in_intent = task_changes::changed_slots(&before.intent, &now.intent, self.view.me())?;
        let mut changed = BTreeSet::from_iter(in_intent.iter().map(|(name, slot)| EndpointId::task(name, *slot)));
        changed.extend(now.tasks.changed_since(&before.tasks).cloned());
        changed.extend(before.endpoints.diff(&now.endpoints).map(|(id, ..)| id.clone()));
        Some(changed)
    }

    /// Turns the last `status` of a slot's runner into the one for the managers.
    fn reported_status(
        &self,
        intent: &Intent,
        moves: &mut Moves<'_>,
        id: &EndpointId,
        mut status: TaskStatus,
        now: Instant,
    ) -> TaskStatus {
        if let Some(end) = self.final_status(intent, id) {
            return end;
        }
        if !self.explain_withheld(intent, moves, id, &mut status) {
            self.reset_after_handover(intent, id, &mut status);
            self.explain_wait(intent, id, &mut status, now);
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Mutex, time::Duration};

    use cluster::testing::ChangingTasks;
    use model::NodeId;
    use proptest::prelude::*;

    use super::*;
    use crate::{
        ended_jobs::EndedJobs,
        endpoints::{Endpoints, LocalEndpoints},
        local_view::LocalView,
        older_sharers::OlderSharers,
        runner_presence::Runners,
        task_history_file::History,
    };

    const ME: NodeId = NodeId(1);

    fn tracker(intents: &watch::Sender<Arc<Intent>>) -> TaskTracker {
        // Nothing in this test needs to be stored.
        let state_dir = std::path::Path::new("/nonexistent");
        let intent = intents.borrow().clone();
        let view = LocalView::new(ME, intents.subscribe(), watch::Sender::default().subscribe());
        let table = Mutex::new(Endpoints::open(state_dir).unwrap());
        TaskTracker::new(
            view,
            Runners::default(),
            Arc::new(LocalEndpoints::new(table.into())),
            EndedJobs::open(state_dir, &intent.cluster, &intent, ME, false),
            History::default(),
            OlderSharers::open(state_dir),
        )
    }

    proptest! {
        #[test]
        fn an_updated_report_equals_a_new_one(steps in prop::collection::vec(any::<(u8, [u8; 3])>(), 1..60)) {
            use TaskState::{Failed, Running, Shutdown, Starting};

            let mut cluster = ChangingTasks::default();
            let intents = watch::Sender::new(Arc::new(cluster.intent.clone()));
            let tracker = tracker(&intents);
            let mut changes = tracker.changes();
            let mut runner = Some(tracker.runners.register(None));
            let mut report = TaskReport::default();
            // By then, a runner without a connection is missing.
            let later = Instant::now() + Duration::from_secs(3600);

            for (kind, choice @ [service, slot, bits]) in steps {
                match kind % 8 {
                    0 => runner = runner.is_none().then(|| tracker.runners.register(None)),
                    1..=3 => {
                        cluster.change(choice);
                        intents.send_replace(Arc::new(cluster.intent.clone()));
                    }
                    _ => {
                        let state = [Running, Running, Running, Starting, Failed, Shutdown][usize::from(bits % 6)];
                        // An invalid transition is refused, and changes nothing.
                        let _ = tracker.store_status(&ChangingTasks::task(service, slot), &TaskStatus::of(state));
                    }
                }

                let intent = intents.borrow().clone();
                let mut new = TaskReport::default();
                for report in [&mut report, &mut new] {
                    tracker.update_report(report, &mut changes, &intent, later);
                }
                prop_assert_eq!(&report.current, &new.current);
                prop_assert_eq!(&report.past, &new.past);
                prop_assert_eq!(&report.unsettled, &new.unsettled);
            }
        }
    }
}

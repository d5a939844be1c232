//! Records in the log which slots (service replicas) have ended for good, such as the completed tasks of a job.
//!
//! Task states exist only in the nodes' reports. A final state must be in the log, or the slot would run again when
//! its node is lost. The leader's node monitor calls this module.

use std::collections::BTreeMap;

use cluster::{
    job,
    node_monitor::OutageTimers,
    state::{Command, JobEnds},
};
use model::{
    ApiError, EndpointId, Intent, Name, NodeId,
    api::{TaskState, TaskStatus},
    intent::{SlotSet, slots},
};

use crate::Manager;

/// Most slots in one round, so that a command stays within its limit.
const MAX_ENDS_PER_ROUND: usize = 20_000;

/// Ends by service and generation.
#[derive(Default)]
struct Ends(BTreeMap<(Name, u64), JobEnds>);

impl Ends {
    fn add(&mut self, name: Name, generation: u64, node: NodeId, slot: u32, state: TaskState) {
        let ends = self.0.entry((name, generation)).or_default();
        let set = match state {
            TaskState::Complete => ends.completed.entry(node).or_default(),
            _ => ends.failed.entry(node).or_default(),
        };
        *set = slots::union(set, &SlotSet(vec![(slot, slot)]));
    }

    async fn propose(self, manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
        for ((service, generation), ends) in self.0 {
            let is_job = intent
                .services
                .get(&service)
                .is_some_and(|service| service.spec.job.is_some());
            let command = if is_job {
                Command::EndJobTasks {
                    service,
                    generation,
                    ends,
                }
            } else {
                Command::EndTasks {
                    service,
                    generation,
                    ends,
                }
            };
            manager.propose(command).await?;
        }
        Ok(())
    }
}

/// Whether [`record_ends`] can find anything. Reads every service.
pub(crate) fn any_can_end(intent: &Intent) -> bool {
    let mut specs = intent.services.values().map(|service| &service.spec);
    specs.any(|spec| spec.can_complete() || job::can_fail(spec))
}

/// Proposes the final states that the nodes report and the log lacks.
pub(crate) async fn record_ends(manager: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let mut ends = Ends::default();
    let mut count = 0;
    manager.dispatcher.each(|node, report| {
        for (id, status) in report.tasks.iter().filter(|(_, status)| status.state.is_end()) {
            if count < MAX_ENDS_PER_ROUND
                && let Some((name, slot)) = id.slot()
                && is_new_end(intent, &name, node, slot, status)
            {
                ends.add(name, status.generation, node, slot, status.state);
                count += 1;
            }
        }
    });
    ends.propose(manager, intent).await
}

/// Whether `status` is final, comes from a node that holds the slot, and is not in the log yet.
fn is_new_end(intent: &Intent, name: &Name, node: NodeId, slot: u32, status: &TaskStatus) -> bool {
    let Some(service) = intent.services.get(name) else {
        return false;
    };
    if job::logged_end(intent, name, slot).is_some() {
        return false;
    }

    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if is_placed_here {
        job::is_final(service, slot, status)
    } else {
        intent.holds(name, node, slot) && job::is_final_on_old_node(service, slot, status)
    }
}

/// Ends the slots of a dead node that may run only once, unless it is known that they never began.
pub(crate) async fn record_lost(
    manager: &Manager,
    intent: &Intent,
    node: NodeId,
    outages: &OutageTimers,
) -> Result<(), ApiError> {
    let report = manager.dispatcher.snapshot().remove(&node);
    let mut ends = Ends::default();
    let at_most_once = intent.tasks_on(node).filter(|(name, service, slot)| {
        job::runs_at_most_once(service, *slot) && job::logged_end(intent, name, *slot).is_none()
    });

    for (name, service, slot) in at_most_once.take(MAX_ENDS_PER_ROUND) {
        let status = report
            .as_ref()
            .and_then(|r| r.report.tasks.get(&EndpointId::task(name, slot)));
        let began = match status {
            Some(status) => status.state > TaskState::Accepted,
            // A node whose report lacks the task died before it got it. There is no report of one that died before
            // this leader's election, so it may have run whatever it had by then.
            None => report.is_none() && !outages.is_undelivered(node, name, slot),
        };
        if began {
            ends.add(name.clone(), service.generation, node, slot, TaskState::Orphaned);
        }
    }
    ends.propose(manager, intent).await
}

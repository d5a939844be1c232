//! The leader writes the slots that have ended for good from the nodes' reports to the log.

use std::collections::BTreeMap;

use cluster::{
    job,
    placement::slots,
    state::{Command, JobEnds},
};
use model::{
    ApiError, EndpointId, Intent, Name, NodeId,
    api::{TaskState, TaskStatus},
    intent::SlotSet,
};

use crate::Manager;

/// Most slots in one round, so that a command stays within its limit.
const BATCH: usize = 20_000;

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

    async fn propose(self, m: &Manager, intent: &Intent) -> Result<(), ApiError> {
        for ((service, generation), ends) in self.0 {
            let command = match intent.services.get(&service).is_some_and(|s| s.spec.job.is_some()) {
                true => Command::EndJobTasks {
                    service,
                    generation,
                    ends,
                },
                false => Command::EndTasks {
                    service,
                    generation,
                    ends,
                },
            };
            m.propose(command).await?;
        }
        Ok(())
    }
}

/// Whether [`record_ends`] can find anything. Reads every service.
pub(crate) fn any_can_end(intent: &Intent) -> bool {
    let mut specs = intent.services.values().map(|service| &service.spec);
    specs.any(|spec| job::can_complete(spec) || job::can_fail(spec))
}

pub(crate) async fn record_ends(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let (mut ends, mut count) = (Ends::default(), 0);
    m.dispatcher.each(|node, report| {
        for (id, status) in report.tasks.iter().filter(|(_, status)| status.state.is_end()) {
            if count < BATCH
                && let Some((name, slot)) = id.slot()
                && is_new_end(intent, &name, node, slot, status)
            {
                ends.add(name, status.generation, node, slot, status.state);
                count += 1;
            }
        }
    });
    ends.propose(m, intent).await
}

fn is_new_end(intent: &Intent, name: &Name, node: NodeId, slot: u32, status: &TaskStatus) -> bool {
    let service = intent.services.get(name);
    let Some(service) = service.filter(|_| job::logged_end(intent, name, slot).is_none()) else {
        return false;
    };
    match intent.slots(name, node).is_some_and(|slots| slots.contains(slot)) {
        true => job::is_final(service, slot, status),
        false => intent.holds(name, node, slot) && job::is_final_on_old_node(service, slot, status),
    }
}

/// Ends the slots of a dead node that may run only once, unless it has reported that they never began.
pub(crate) async fn record_lost(m: &Manager, intent: &Intent, node: NodeId) -> Result<(), ApiError> {
    let report = m.dispatcher.snapshot().remove(&node);
    let mut ends = Ends::default();
    let once = intent.tasks_on(node).filter(|(name, service, slot)| {
        job::runs_at_most_once(service, *slot) && job::logged_end(intent, name, *slot).is_none()
    });
    for (name, service, slot) in once.take(BATCH) {
        let status = report
            .as_ref()
            .and_then(|r| r.report.tasks.get(&EndpointId::task(name, slot)));
        // A node that has reported all along, but not this task, died before it got it.
        let began = status.map_or(report.is_none(), |status| status.state > TaskState::Accepted);
        if began {
            ends.add(name.clone(), service.generation, node, slot, TaskState::Orphaned);
        }
    }
    ends.propose(m, intent).await
}

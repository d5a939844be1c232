//! The leader writes the ends of jobs' tasks from the nodes' reports to the log.

use std::collections::BTreeMap;

use cluster::{
    job,
    placement::slots,
    state::{Command, JobEnds},
};
use model::{ApiError, Intent, Name, api::TaskState, intent::SlotSet};

use crate::Manager;

/// Most slots in one round, so that a command stays within its limit.
const BATCH: usize = 20_000;

pub(crate) async fn record_ends(m: &Manager, intent: &Intent) -> Result<(), ApiError> {
    let mut services = intent.services.iter();
    if !services.any(|(name, service)| service.spec.job.is_some() && intent.placements.contains_key(name)) {
        return Ok(());
    }
    let reported = m.dispatcher.tasks(|_, status| status.state.is_end());
    let tasks = reported
        .iter()
        .flat_map(|(node, tasks)| tasks.iter().map(move |task| (*node, task)));
    let ended = tasks.filter_map(|(node, (id, status))| {
        let (name, slot) = id.slot()?;
        let due = job::is_final(intent.services.get(&name)?, status) && intent.holds(&name, node, slot);
        due.then_some((name, slot, node, status))
    });
    let mut jobs = BTreeMap::<(Name, u64), JobEnds>::new();
    for (name, slot, node, status) in ended.take(BATCH) {
        let ends = jobs.entry((name, status.generation)).or_default();
        let set = match status.state {
            TaskState::Complete => ends.completed.entry(node).or_default(),
            _ => ends.failed.entry(node).or_default(),
        };
        *set = slots::union(set, &SlotSet(vec![(slot, slot)]));
    }
    for ((service, generation), ends) in jobs {
        m.propose(Command::EndJobTasks {
            service,
            generation,
            ends,
        })
        .await?;
    }
    Ok(())
}

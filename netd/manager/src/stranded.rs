//! Finds *stranded* slots: service replicas that their node has rejected, or cannot start because of an outage. The
//! leader's node monitor then tries to move them to another node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use cluster::node_monitor::{FailingStarts, OutageTimers, is_rejected, unstarted};
use model::{
    ApiError, Code, EndpointId, Intent, Name, NodeId,
    api::{TaskState, TaskStatus},
};
use netd_gossip::facts::Facts;
use netd_util::clock::unix_secs;

use crate::{Manager, ReceivedReport};

/// A restarted task counts as stable after this many seconds.
const STABLE_AFTER_SECS: u64 = 10;

/// The reason for each stranded slot, by service and node.
type StrandedSlots = BTreeMap<(Name, NodeId), BTreeMap<u32, String>>;
type Reports = BTreeMap<NodeId, Arc<ReceivedReport>>;

/// The slots that their nodes cannot start, each with the reason.
pub(crate) fn find_stranded_slots(
    manager: &Manager,
    intent: &Intent,
    facts: &Facts,
    timers: &OutageTimers,
    now: Duration,
) -> StrandedSlots {
    let mut found = find_rejected_slots(manager, intent);
    // The usual round finds nothing. Only a node with a verdict of gossip or an overdue outage can add slots.
    let has_troubled_nodes = !facts.verdicts.is_empty() || !timers.overdue(now).is_empty();
    if found.is_empty() && !has_troubled_nodes {
        return found;
    }

    let reports = manager.dispatcher.snapshot();
    limit_services_that_run_nowhere(&mut found, intent, &reports);

    let is_new = |node, task: &EndpointId| has_never_started(&reports, node, task);
    for (name, node, slot) in unstarted(now, intent, facts, timers, is_new) {
        found
            .entry((name, node))
            .or_default()
            .insert(slot, "the node can start no task".to_owned());
    }
    found
}

/// Moves the tasks that keep failing at their start to other nodes, where the log allows that.
pub(crate) async fn move_failing_starts(
    manager: &Manager,
    intent: &Intent,
    failing: &mut FailingStarts,
    now: Duration,
) -> Result<(), ApiError> {
    let reported = manager
        .dispatcher
        .tasks(|_, status| status.attempts_of_failing_start.is_some());
    for (node, tasks) in &reported {
        for (task, status) in tasks {
            let runs_elsewhere = || {
                let reports = manager.dispatcher.snapshot();
                task.slot()
                    .is_some_and(|(name, _)| runs_anywhere(intent, &reports, &name))
            };
            let Some(command) = failing.handle_report(now, intent, (*node, task), status, runs_elsewhere) else {
                continue;
            };
            match manager.propose(command).await {
                Ok(_) => tracing::info!(%task, %node, "moved a task that keeps failing at its start"),
                Err(e) if matches!(e.code, Code::Conflict | Code::NotFound) => {
                    tracing::debug!(target: cluster::DECISIONS, %task, %node, "a failing task stays: {}", e.message);
                }
                Err(e) => return Err(e),
            }
        }
    }
    Ok(())
}

/// Returns the slots that their nodes have rejected, each with the message of its task.
fn find_rejected_slots(manager: &Manager, intent: &Intent) -> StrandedSlots {
    let mut rejected = StrandedSlots::new();
    manager.dispatcher.each(|node, report| {
        for (id, status) in &report.tasks {
            // A runner may send only a message, without a typed reason.
            let gives_cause = status.reason.is_some() || !status.message.is_empty();
            if !gives_cause {
                continue;
            }

            let past = report.past.get(id).map_or(&[][..], Vec::as_slice);
            if is_rejected(intent, node, id, status, past)
                && let Some((name, slot)) = id.slot()
            {
                rejected
                    .entry((name, node))
                    .or_default()
                    .insert(slot, status.message.clone());
            }
        }
    });
    rejected
}

/// Lets only the lowest slot of a service move while none of its tasks runs. If all slots moved, a fault that affects
/// every node, such as a broken registry, would pile them up on the last node tried.
fn limit_services_that_run_nowhere(found: &mut StrandedSlots, intent: &Intent, reports: &Reports) {
    let names = BTreeSet::from_iter(found.keys().map(|(name, _)| name));
    let running = BTreeSet::from_iter(
        names
            .into_iter()
            .filter(|name| runs_anywhere(intent, reports, name))
            .cloned(),
    );

    for ((name, _), slots) in found.iter_mut() {
        if running.contains(name) {
            continue;
        }
        let placed = intent.placements.get(name).into_iter().flatten();
        let lowest = placed.filter_map(|(_, slots)| slots.iter().next()).min();
        slots.retain(|slot, _| Some(*slot) == lowest);
    }
    found.retain(|_, slots| !slots.is_empty());
}

fn runs_anywhere(intent: &Intent, reports: &Reports, service: &Name) -> bool {
    for (node, slots) in intent.placements.get(service).into_iter().flatten() {
        let Some(received) = reports.get(node) else { continue };
        let mut statuses = slots
            .iter()
            .filter_map(|slot| received.report.tasks.get(&EndpointId::task(service, slot)));
        if statuses.any(runs_stably) {
            return true;
        }
    }
    false
}

/// A task that keeps failing runs for moments too.
fn runs_stably(status: &TaskStatus) -> bool {
    status.state == TaskState::Running
        && (status.restarts == 0 || unix_secs().saturating_sub(status.at) >= STABLE_AFTER_SECS)
}

/// Whether the node's report shows that the task has never started there.
fn has_never_started(reports: &Reports, node: NodeId, task: &EndpointId) -> bool {
    let Some(received) = reports.get(&node) else {
        return false;
    };
    let report = &received.report;
    // A stream begins with an empty report, which shows nothing.
    report.applied > 0
        && !report.past.contains_key(task)
        && report
            .tasks
            .get(task)
            .is_none_or(|status| status.state == TaskState::Accepted)
}

//! Reads from the nodes' reports which slots should try another node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::{
    node_monitor::{OutageTimers, is_rejected, unstarted},
    rows::Facts,
};
use model::{EndpointId, Intent, Name, NodeId, api::TaskState};

use crate::Manager;

/// The slots that their nodes cannot start, each with the reason.
pub(crate) fn stranded(
    m: &Manager,
    intent: &Intent,
    facts: &Facts,
    timers: &OutageTimers,
    now: Duration,
) -> BTreeMap<(Name, NodeId), BTreeMap<u32, String>> {
    let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
    m.dispatcher.each(|node, report| {
        for (id, status) in report.tasks.iter().filter(|(_, status)| !status.message.is_empty()) {
            let past = report.past.get(id).map_or(&[][..], Vec::as_slice);
            if is_rejected(intent, node, id, status, past)
                && let Some((name, slot)) = id.slot()
            {
                found
                    .entry((name, node))
                    .or_default()
                    .insert(slot, status.message.clone());
            }
        }
    });
    if found.is_empty() && facts.verdicts.is_empty() && timers.overdue(now).is_empty() {
        return found;
    }
    let reports = m.dispatcher.snapshot();
    // While a service runs nowhere, one slot looks for a node. If all did, a broken registry would gather them on the last.
    let runs = |name: &&Name| {
        let mut placed = intent
            .placements
            .get(*name)
            .into_iter()
            .flat_map(|placed| placed.iter());
        placed.any(|(node, slots)| {
            let state = |slot| {
                Some(
                    reports
                        .get(node)?
                        .report
                        .tasks
                        .get(&EndpointId::task(name, slot))?
                        .state,
                )
            };
            slots.iter().any(|slot| state(slot) == Some(TaskState::Running))
        })
    };
    let names = BTreeSet::from_iter(found.keys().map(|(name, _)| name));
    let running = BTreeSet::from_iter(names.into_iter().filter(runs).cloned());
    for ((name, _), slots) in found.iter_mut().filter(|((name, _), _)| !running.contains(name)) {
        let placed = intent
            .placements
            .get(name)
            .into_iter()
            .flat_map(|placed| placed.values());
        let first = placed.filter_map(|slots| slots.iter().next()).min();
        slots.retain(|slot, _| Some(*slot) == first);
    }
    found.retain(|_, slots| !slots.is_empty());

    let is_new = |node, task: &EndpointId| {
        reports.get(&node).is_some_and(|received| {
            let report = &received.report;
            report.applied > 0
                && !report.past.contains_key(task)
                && report
                    .tasks
                    .get(task)
                    .is_none_or(|status| status.state == TaskState::Accepted)
        })
    };
    for (name, node, slot) in unstarted(now, intent, facts, timers, is_new) {
        found
            .entry((name, node))
            .or_default()
            .insert(slot, "the node can start no task".to_owned());
    }
    found
}

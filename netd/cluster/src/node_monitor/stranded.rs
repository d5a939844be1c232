//! Finds the slots (replicas of services) that their node cannot start, and that another node may try.
//!
//! The leader moves them only if that is safe: a slot must not leave its data behind, and a task that may run only
//! once, such as a job's, must not run again.

use std::{collections::BTreeSet, time::Duration};

use model::{
    EndpointId, Intent, Name, NodeId, Outage, RowKey, ServiceSpec,
    api::{TaskState, TaskStatus},
    reasons::TaskReason,
    spec::{Mode, MountKind},
    verdict::Condition,
};

use super::OutageTimers;
use crate::{job, rows::Facts, volumes};

/// Whether `node` keeps refusing a task, and its slot should move. `past` has the final states of the slot's
/// earlier tasks on that node.
pub fn is_rejected(intent: &Intent, node: NodeId, task: &EndpointId, status: &TaskStatus, past: &[TaskStatus]) -> bool {
    let is_refused = match status.state {
        TaskState::Rejected => status.restarts > 0,
        TaskState::Preparing => status.has_reason(TaskReason::PortHeld) || status.has_reason(TaskReason::CannotEnforce),
        _ => false,
    };
    if !is_refused {
        return false;
    }

    let Some((name, slot)) = task.slot() else {
        return false;
    };
    let Some(service) = intent.services.get(&name) else {
        return false;
    };
    let (spec, generation) = service.template(slot);

    // A rollout judges the failures of its tasks itself.
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
    if status.generation != generation || is_updating || job::is_final(service, slot, status) {
        return false;
    }

    // A full history may have lost a run.
    let never_ran = (past.len() as u64) < intent.settings.task_history_limit
        && past.iter().all(|end| end.state == TaskState::Rejected);
    let may_have_bind_data = !never_ran && writes_to_bind(spec);
    may_leave(intent, &name, spec, slot, node) && !may_have_bind_data
}

/// Returns the service, node and number of each slot that has no endpoint yet on a node that can start nothing.
///
/// `is_new` tells whether a node's last report shows that the task has never begun there.
pub fn unstarted(
    now: Duration,
    intent: &Intent,
    facts: &Facts,
    timers: &OutageTimers,
    is_new: impl Fn(NodeId, &EndpointId) -> bool,
) -> Vec<(Name, NodeId, u32)> {
    let outages = timers.overdue(now);
    let troubled = facts
        .verdicts
        .iter()
        .filter(|(_, verdict)| !verdict.conditions.is_empty());
    let nodes = BTreeSet::from_iter(troubled.map(|(node, _)| node).chain(outages.keys()).copied());

    let mut found = Vec::new();
    for node in nodes {
        let Some(rows) = facts.rows.get(&node) else { continue };
        let verdict = facts.verdicts.get(&node).cloned().unwrap_or_default();
        let outage = outages.get(&node).copied();
        let lacks_netd = outage.is_some_and(|outage| outage != Outage::NoRunner);

        for (name, service, slot) in intent.tasks_on(node) {
            let spec = &service.spec;
            let lacks_runner = verdict.has(Condition::RunnerSilent)
                || outage == Some(Outage::NoRunner)
                || (verdict.has(Condition::EngineSilent) && spec.run().image.is_some());
            let task = EndpointId::task(name, slot);

            // The last report of a node without netd is old, and a stuck node may have run a job without saying so.
            let may_reassign = if lacks_netd {
                may_repeat(spec) || timers.is_undelivered(node, name, slot)
            } else if verdict.is_stuck() {
                spec.job.is_none() && (may_repeat(spec) || is_new(node, &task))
            } else {
                lacks_runner && spec.runner.is_none() && (may_repeat(spec) || is_new(node, &task))
            };
            if may_reassign && !rows.contains_key(&RowKey::Endpoint(task)) && may_leave(intent, name, spec, slot, node)
            {
                found.push((name.clone(), node, slot));
            }
        }
    }
    found
}

/// Whether a slot without an endpoint may start elsewhere, even if its task has run on its node before.
fn may_repeat(spec: &ServiceSpec) -> bool {
    // A task in its host's network needs no endpoint to keep running, so a missing one proves nothing about it.
    !job::can_complete(spec) && !job::can_fail(spec) && !writes_to_bind(spec) && !spec.run().host_network
}

/// Whether any task on `node` has data there, or may find no other node.
pub(super) fn has_bound_slot(intent: &Intent, node: NodeId) -> bool {
    intent.tasks_on(node).any(|(name, service, slot)| {
        let spec = &service.spec;
        spec.mode == Mode::Replicated
            && (writes_to_bind(spec)
                || !spec.placement.constraints.is_empty()
                || !may_leave(intent, name, spec, slot, node))
    })
}

/// The slots that leave neither data nor a result behind on `node`.
pub(super) fn movable(intent: &Intent, node: NodeId) -> impl Iterator<Item = (Name, NodeId, u32)> {
    intent
        .tasks_on(node)
        .filter(move |(name, service, slot)| {
            let spec = &service.spec;
            !job::can_complete(spec) && !writes_to_bind(spec) && may_leave(intent, name, spec, *slot, node)
        })
        .map(move |(name, _, slot)| (name.clone(), node, slot))
}

/// Whether a replica is placed on `node` and has no volume there. It never leaves one behind only to start sooner.
fn may_leave(intent: &Intent, name: &Name, spec: &ServiceSpec, slot: u32, node: NodeId) -> bool {
    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if spec.mode != Mode::Replicated || !is_placed_here {
        return false;
    }

    // If the log does not record where this service's volumes are, any of them may have data here.
    let is_recorded = volumes::is_tracked(intent, name, spec) && model::format::of(intent) >= model::Release(0, 4);
    volumes::slot_mounts(intent, name, spec, slot)
        .iter()
        .all(|mount| is_recorded && volumes::find_copy(intent, &mount.source, node).is_none())
}

fn writes_to_bind(spec: &ServiceSpec) -> bool {
    spec.run()
        .mounts
        .iter()
        .any(|mount| mount.kind == MountKind::Bind && !mount.read_only)
}

//! Finds the slots (replicas of services) that their node cannot start, and that another node may try.
//!
//! The leader moves them only if that is safe. Every move must pass [`is_unpinned_replica`]. What else it needs
//! depends on what the leader knows about the task:
//!
//! - [`is_rejected`]: the node reports that the task does not run. Only the data of an earlier run is at stake.
//! - [`unstarted`]: the task has no endpoint, but may have run unnoticed. A second run must be harmless, or there
//!   must be evidence that there was no first.
//! - [`evacuable_slots`]: the task may well be running, on a node whose tunnel reaches no peer. It must leave
//!   neither data nor a result behind.
//!
//! During an update, a slot keeps its old specification, its *template*, until the update reaches it. A slot
//! moves with its template, so that decides whether it has data.

use std::{collections::BTreeSet, time::Duration};

use model::{
    EndpointId, Intent, Name, NodeId, Outage, RowKey, ServiceSpec,
    api::{TaskState, TaskStatus},
    intent::Service,
    reasons::TaskReason,
    spec::{Mode, MountKind},
    verdict::{Condition, Verdict},
};
use netd_gossip::facts::Facts;

use super::OutageTimers;
use crate::{job, stored::Rules, volumes};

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
    let (template, generation) = service.template(slot);

    let is_outdated_report = status.generation != generation;
    // A rollout judges the failures of its tasks itself. If it has paused, it may have brought the task to this node.
    let is_updating = service
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_moving() || (rollout.is_open() && !Rules::of(intent).paces_moves));
    if is_outdated_report || is_updating || job::is_final(service, slot, status) {
        return false;
    }

    let may_have_bind_data = writes_to_bind(template) && may_have_run(past, intent.settings.task_history_limit);
    is_unpinned_replica(intent, &name, template, slot, node) && !may_have_bind_data
}

/// Whether any of a slot's earlier tasks may have run, given their final states.
fn may_have_run(past: &[TaskStatus], history_limit: u64) -> bool {
    // A node remembers only the latest `history_limit` tasks. At that limit, it may have dropped one that ran.
    let may_be_truncated = past.len() as u64 >= history_limit;
    may_be_truncated || past.iter().any(|end| end.state != TaskState::Rejected)
}

/// Why a node cannot start a service's tasks.
enum StartObstacle {
    /// Its netd is stopped or locked.
    NoNetd,
    /// Its netd runs, but cannot apply changes.
    Stuck,
    /// netd-run, or the container engine that the service needs, does not answer.
    NoRunner,
}

impl StartObstacle {
    /// Returns the first obstacle that applies to tasks of `spec`, or `None` if the node can start them.
    fn find(verdict: &Verdict, outage: Option<Outage>, spec: &ServiceSpec) -> Option<Self> {
        if outage.is_some_and(|outage| outage != Outage::NoRunner) {
            return Some(Self::NoNetd);
        }
        if verdict.is_stuck() {
            return Some(Self::Stuck);
        }
        // A service that names a runner of its own does not depend on netd-run.
        if spec.runner.is_some() {
            return None;
        }

        let lacks_runner = verdict.has(Condition::RunnerSilent) || outage == Some(Outage::NoRunner);
        let lacks_engine = verdict.has(Condition::EngineSilent) && spec.run().image.is_some();
        (lacks_runner || lacks_engine).then_some(Self::NoRunner)
    }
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

        for (name, service, slot) in intent.tasks_on(node) {
            let spec = &service.spec;
            let (template, _generation) = service.template(slot);
            let Some(obstacle) = StartObstacle::find(&verdict, outage, template) else {
                continue;
            };
            let task = EndpointId::task(name, slot);

            let has_never_begun = || match obstacle {
                // The node's last report is old. The only evidence is that it has never heard of the slot.
                StartObstacle::NoNetd => timers.is_undelivered(node, name, slot),
                // A stuck node may have run a job without reporting it.
                StartObstacle::Stuck if spec.job.is_some() => false,
                StartObstacle::Stuck | StartObstacle::NoRunner => is_new(node, &task),
            };
            let may_start_elsewhere =
                (is_second_run_harmless(spec) && is_second_run_harmless(template)) || has_never_begun();
            let lacks_endpoint = !rows.contains_key(&RowKey::Endpoint(task));
            if lacks_endpoint && may_start_elsewhere && is_unpinned_replica(intent, name, template, slot, node) {
                found.push((name.clone(), node, slot));
            }
        }
    }
    found
}

/// Whether a slot without an endpoint may start elsewhere, even if its task has run on its node before.
fn is_second_run_harmless(spec: &ServiceSpec) -> bool {
    // The endpoint may be missing because the task has ended for good, as in a job.
    if spec.can_complete() || job::can_fail(spec) {
        return false;
    }
    // A task in its host's network needs no endpoint to keep running, so a missing one proves nothing about it.
    if spec.run().host_network {
        return false;
    }
    !writes_to_bind(spec)
}

/// Whether any replica on `node` has data there, or has constraints and so may find no other node.
///
/// The monitor does not mark such a node as down for being isolated, which would take all of its slots. It moves
/// only the [`evacuable_slots`].
pub(super) fn has_bound_slot(intent: &Intent, node: NodeId) -> bool {
    intent.tasks_on(node).any(|(name, service, slot)| {
        let spec = &service.spec;
        let is_constrained = !spec.placement.constraints.is_empty();
        spec.mode == Mode::Replicated && (is_constrained || !moves_without_data_loss(intent, name, service, slot, node))
    })
}

/// The service, node and number of each slot that leaves neither data nor a result behind on an isolated `node`.
///
/// Unlike in [`has_bound_slot`], constraints do not count: the move is refused if no other node takes the slot.
pub(super) fn evacuable_slots(intent: &Intent, node: NodeId) -> impl Iterator<Item = (Name, NodeId, u32)> {
    intent
        .tasks_on(node)
        .filter(move |(name, service, slot)| {
            let spec = &service.spec;
            !spec.can_complete() && moves_without_data_loss(intent, name, service, *slot, node)
        })
        .map(move |(name, _, slot)| (name.clone(), node, slot))
}

/// Like [`is_unpinned_replica`], for a task that is taken to have run, and so to have written to its mounts.
fn moves_without_data_loss(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> bool {
    let (template, _generation) = service.template(slot);
    [template, &service.spec].into_iter().all(|spec| {
        // The register lists a volume only some time after the task has begun.
        let writes_to_volume = volumes::slot_mounts(intent, name, spec, slot)
            .iter()
            .any(|mount| mount.writes);
        !writes_to_volume && !writes_to_bind(spec) && is_unpinned_replica(intent, name, spec, slot, node)
    })
}

/// Whether a slot of a replicated service is placed on `node`, and no volume pins it there. A slot never leaves a
/// volume behind only to start sooner.
fn is_unpinned_replica(intent: &Intent, name: &Name, spec: &ServiceSpec, slot: u32, node: NodeId) -> bool {
    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if spec.mode != Mode::Replicated || !is_placed_here {
        return false;
    }

    // The log records where volumes are only for tracked services. Without that record, any volume may have data
    // here.
    let is_recorded = volumes::is_tracked(intent, name, spec);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::example_intent;

    #[test]
    fn a_slot_keeps_its_bind_until_the_update_reaches_it() {
        let mut intent = example_intent();
        let service = intent.services.get_mut(&"web".parse::<Name>().unwrap()).unwrap();
        let mut old = service.spec.clone();
        old.run_mut().mounts =
            serde_json::from_value(json!([{"type": "bind", "source": "/srv", "target": "/srv"}])).unwrap();
        let pending = model::intent::Pending {
            spec: Box::new(old),
            generation: 0,
            slots: [2].into_iter().collect(),
        };
        service.rollout = Some(model::intent::Rollout {
            state: model::intent::RolloutState::Updating,
            pending: vec![pending],
            surge: Default::default(),
            message: String::new(),
        });

        assert!(has_bound_slot(&intent, NodeId(1)));
        let moving = evacuable_slots(&intent, NodeId(1)).filter(|(name, ..)| name.as_str() == "web");
        assert_eq!(Vec::from_iter(moving.map(|(.., slot)| slot)), [1]);
    }
}

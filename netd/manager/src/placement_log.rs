//! Logs, at debug level, why slots (service replicas) were placed on a node or taken off it.
//!
//! The state machine that decides this is pure and does no logging. So the node monitor passes two successive intents
//! here, and the reasons are inferred from their difference.

use cluster::DECISIONS;
use model::{
    Intent, Name, NodeId,
    intent::{Availability, Placed, SlotSet},
    map::each_difference,
};
use tracing::{Level, debug, debug_span, enabled};

/// Logs the slots that have moved between the two intents, and the services that have got a new placement problem.
pub(crate) fn explain(before: &Intent, after: &Intent) {
    if !enabled!(target: DECISIONS, Level::DEBUG) {
        return;
    }
    log_moves(before, after);
    log_new_problems(before, after);
}

fn log_moves(before: &Intent, after: &Intent) {
    let nowhere = Placed::default();
    for (name, old, new) in before.placements.diff(&after.placements) {
        let Some(service) = after.services.get(name) else {
            continue;
        };
        let _span = debug_span!(target: DECISIONS, "placement", service = %name, revision = after.revision).entered();
        let old = old.map_or(&nowhere, |placed| &**placed);
        let new = new.map_or(&nowhere, |placed| &**placed);

        each_difference(old, new, |node, old_slots, new_slots| {
            if let Some(slots) = difference(old_slots, new_slots) {
                debug!(target: DECISIONS, %node, ?slots, "slots leave: {}", departure_reason(before, after, name, *node));
            }
            if let Some(slots) = difference(new_slots, old_slots) {
                let rules = &service.spec.placement;
                let tasks_before = before.tasks_on(*node).count();
                let has_data = cluster::volumes::has_data_mounts(after, name, &service.spec);
                debug!(
                    target: DECISIONS, %node, ?slots, tasks_before, strategy = ?rules.strategy, constraints = ?rules.constraints, has_data,
                    "slots arrive: the node meets the constraints, and ranks first by data, then by strategy"
                );
            }
        });
    }
}

fn log_new_problems(before: &Intent, after: &Intent) {
    for (name, old, new) in before.services.diff(&after.services) {
        let old_problem = old.and_then(|service| service.problem.as_ref());
        if let Some(problem) = new.and_then(|service| service.problem.as_ref())
            && old_problem != Some(problem)
        {
            let _span =
                debug_span!(target: DECISIONS, "placement", service = %name, revision = after.revision).entered();
            debug!(target: DECISIONS, "slots wait: {problem}");
        }
    }
}

/// Returns the slots of `these` that `others` lacks, or `None` if there are none.
fn difference(these: Option<&SlotSet>, others: Option<&SlotSet>) -> Option<SlotSet> {
    let rest: SlotSet = these?
        .iter()
        .filter(|slot| others.is_none_or(|others| !others.contains(*slot)))
        .collect();
    (!rest.is_empty()).then_some(rest)
}

/// Infers why slots of the service `name` have left the node `id`.
fn departure_reason(before: &Intent, after: &Intent, name: &Name, id: NodeId) -> &'static str {
    let old = before.services.get(name);
    let new = after.services.get(name);
    match after.nodes.get(&id) {
        None => "the node is removed",
        Some(node) if node.down => "the node is down",
        Some(node) if node.availability == Availability::Drain => "the node is drained",
        node if node != before.nodes.get(&id) => "the node's labels or limits have changed",
        _ if old.map(|service| &service.spec) != new.map(|service| &service.spec) => "the service has changed",
        _ if before.jobs.get(name) != after.jobs.get(name) => "their tasks have ended",
        _ if old != new => "a step of its rollout",
        _ => "they were moved: by a rebalance, to their data, or off a node where they failed",
    }
}

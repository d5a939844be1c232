//! Logs the decisions of placement. The state machine that makes them has no log, so this compares two of its results.

use cluster::{DECISIONS, view::each_difference};
use model::{
    Intent, Name, NodeId,
    intent::{Availability, Placed, SlotSet},
};
use tracing::{Level, debug, debug_span, enabled};

pub(crate) fn explain(before: &Intent, now: &Intent) {
    if !enabled!(target: DECISIONS, Level::DEBUG) {
        return;
    }
    let nowhere = Placed::default();
    for (name, old, new) in before.placements.diff(&now.placements) {
        let Some(service) = now.services.get(name) else {
            continue;
        };
        let _span = debug_span!(target: DECISIONS, "placement", service = %name, revision = now.revision).entered();
        let [old, new] = [old, new].map(|placed| placed.map_or(&nowhere, |placed| &**placed));
        each_difference(old, new, |node, had, has| {
            if let Some(slots) = only_in(had, has) {
                debug!(target: DECISIONS, %node, ?slots, "slots leave: {}", why_left(before, now, name, *node));
            }
            if let Some(slots) = only_in(has, had) {
                let (rules, tasks_before) = (&service.spec.placement, before.tasks_on(*node).count());
                let has_data = cluster::volumes::has_data_mounts(now, name, &service.spec);
                debug!(
                    target: DECISIONS, %node, ?slots, tasks_before, strategy = ?rules.strategy, constraints = ?rules.constraints, has_data,
                    "slots arrive: the node meets the constraints, and ranks first by data, then by strategy"
                );
            }
        });
    }
    for (name, old, new) in before.services.diff(&now.services) {
        let [old, new] = [old, new].map(|service| service.and_then(|service| service.problem.as_ref()));
        if let Some(problem) = new.filter(|_| old != new) {
            let _span = debug_span!(target: DECISIONS, "placement", service = %name, revision = now.revision).entered();
            debug!(target: DECISIONS, "slots wait: {problem}");
        }
    }
}

fn only_in(these: Option<&SlotSet>, others: Option<&SlotSet>) -> Option<SlotSet> {
    let rest: SlotSet = these?
        .iter()
        .filter(|slot| others.is_none_or(|others| !others.contains(*slot)))
        .collect();
    (!rest.is_empty()).then_some(rest)
}

fn why_left(before: &Intent, now: &Intent, name: &Name, id: NodeId) -> &'static str {
    let [old, new] = [before, now].map(|intent| intent.services.get(name));
    match now.nodes.get(&id) {
        None => "the node is removed",
        Some(node) if node.down => "the node is down",
        Some(node) if node.availability == Availability::Drain => "the node is drained",
        node if node != before.nodes.get(&id) => "the node's labels or limits have changed",
        _ if old.map(|service| &service.spec) != new.map(|service| &service.spec) => "the service has changed",
        _ if before.jobs.get(name) != now.jobs.get(name) => "their tasks have ended",
        _ if old != new => "a step of its rollout",
        _ => "they were moved: by a rebalance, to their data, or off a node where they failed",
    }
}

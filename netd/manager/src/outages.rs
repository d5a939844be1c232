//! The nodes that lack netd or netd-run, as the leader knows them, and the updates that must wait for them.

use std::collections::BTreeMap;

use cluster::{outage, rollout::SlotNode, rows::Facts, view};
use model::{
    Intent, Name, NodeId, Outage, hint,
    intent::{Availability, Service},
};
use policy::{RuleSet, frozen};

use crate::Manager;

impl Manager {
    /// The outages by this manager's verdicts, and by the nodes' own reports.
    pub fn outages(&self, intent: &Intent, facts: &Facts) -> BTreeMap<NodeId, Outage> {
        let reports = self.dispatcher.snapshot();
        let mut outages = BTreeMap::new();
        for &node in intent.nodes.keys() {
            let lacks_runner = reports
                .get(&node)
                .is_some_and(|received| received.connected && (received.report.lacks_netd_run || received.report.idle));
            let reported = (lacks_runner && view::forwards(facts, node)).then_some(Outage::NoRunner);
            if let Some(outage) = outage::observed(facts, node).or(reported) {
                outages.insert(node, outage);
            }
        }
        outages
    }
}

/// Why an update must replace no task now: a node without netd would deny the new tasks, whose addresses it cannot learn.
///
/// A rollback does not wait, because the tasks that it replaces are failing already.
pub(crate) fn policy_obstacle(intent: &Intent, facts: &Facts, name: &Name, service: &Service) -> Option<String> {
    service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.is_moving() && !rollout.is_rollback() && !rollout.pending.is_empty())?;

    // The servers on a node that is down or drained are being replaced elsewhere.
    let staying = outage::frozen_endpoints(facts).filter(|(id, ..)| {
        intent
            .nodes
            .get(id)
            .is_some_and(|node| !node.down && node.availability != Availability::Drain)
    });
    let guards = frozen::guards(intent, staying);
    if guards.is_empty() {
        return None;
    }

    let rules = RuleSet::new(intent);
    let guard = guards.iter().find(|guard| rules.denies_new_tasks(guard, name))?;
    let message = format!(
        "the update waits, since {} on {}, and its policy would deny new tasks of {name} at {}",
        guard.outage.cause(),
        guard.host,
        guard.party.end()
    );
    let advice = format!(
        "{}, or give it up: netctl node drain {}",
        guard.outage.remedy(),
        guard.host
    );
    Some(hint::inline(&message, &advice))
}

/// Names a node whose outage keeps an update from ending.
pub(crate) fn awaited_node(intent: &Intent, facts: &Facts, service: &Service, slots: &[SlotNode]) -> Option<String> {
    service.rollout.as_ref().filter(|rollout| rollout.is_moving())?;
    slots.iter().filter(|slot| !slot.leaving).find_map(|slot| {
        let outage = outage::affecting(facts, slot.node, &service.spec)?;
        Some(format!(
            "the update {}",
            outage::describe_wait(intent, slot.node, outage)
        ))
    })
}

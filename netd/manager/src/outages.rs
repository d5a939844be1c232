//! Finds the nodes with an *outage*, and the rolling updates that must wait for them.
//!
//! In an outage the host is alive, but netd or the task runner netd-run is not running. Its tasks keep serving, but it
//! can start no new ones. Without netd, its firewall policy also stays as it was last written.

use std::collections::BTreeMap;

use cluster::rollout::SlotNode;
use model::{
    Intent, Name, NodeId, Outage,
    intent::{Availability, Service},
    problem::{Cause, Problem},
};
use netd_gossip::{
    facts::{self, Facts},
    outage,
};
use netd_util::shell::Word;
use policy::{RuleSet, frozen};

use crate::Manager;

impl Manager {
    /// Returns each node's outage, as this manager observes it or else as the node itself reports it.
    pub fn outages(&self, intent: &Intent, facts: &Facts) -> BTreeMap<NodeId, Outage> {
        let reports = self.dispatcher.snapshot();
        let mut outages = BTreeMap::new();
        for &node in intent.nodes.keys() {
            let lacks_runner = reports
                .get(&node)
                .is_some_and(|received| received.connected && (received.report.lacks_netd_run || received.report.idle));
            if let Some(outage) = outage::observed(facts, node) {
                outages.insert(node, outage);
            } else if lacks_runner && facts::is_forwarding(facts, node) {
                outages.insert(node, Outage::NoRunner);
            }
        }
        outages
    }
}

/// Returns why an update must not replace tasks now, if a node without netd would deny the traffic of new tasks. Such
/// a node cannot learn their addresses.
///
/// A rollback does not wait, because the tasks that it replaces are failing already.
pub(crate) fn policy_obstacle(intent: &Intent, facts: &Facts, name: &Name, service: &Service) -> Option<Problem> {
    let rollout = service.rollout.as_ref()?;
    if !rollout.is_moving() || rollout.is_rollback() || rollout.has_reached_all() {
        return None;
    }

    // The servers on a node that is down or drained are being replaced elsewhere.
    let staying = outage::frozen_endpoints(facts).filter(|(id, ..)| {
        intent
            .nodes
            .get(id)
            .is_some_and(|node| !node.down && node.availability != Availability::Drain)
    });
    let guards = frozen::find_guards(intent, staying);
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
        Word(&guard.host)
    );
    Some(Problem::new(message, advice).caused_by(Cause::NodeUnavailable { node: guard.node }))
}

/// Names the change that a service is going through, as the subject of a message.
pub(crate) fn name_change(service: &Service) -> &'static str {
    match service.rollout.as_ref().filter(|rollout| rollout.is_moving()) {
        Some(rollout) if rollout.is_rollback() => "the rollback",
        Some(_) => "the update",
        None => "a move of its tasks",
    }
}

/// Says why a service keeps its serving tasks for `node`. Returns `None` until the node's outage has been observed.
pub(crate) fn describe_kept_tasks(intent: &Intent, facts: &Facts, service: &Service, node: NodeId) -> Option<Problem> {
    let outage = outage::observed(facts, node)?;
    let host = &intent.nodes.get(&node)?.hostname;
    let message = format!(
        "{} waits for {host}, where {}, and keeps the ready tasks, since {host} would not find new ones",
        name_change(service),
        outage.cause()
    );
    let advice = format!(
        "{}; or, once no client uses {host}: netctl node drain {host}",
        outage.remedy(),
        host = Word(&host)
    );
    Some(Problem::new(message, advice).caused_by(Cause::NodeUnavailable { node }))
}

/// Names a node whose outage keeps the service's update from ending, if there is one.
pub(crate) fn awaited_node(intent: &Intent, facts: &Facts, service: &Service, slots: &[SlotNode]) -> Option<Problem> {
    if !service.rollout.as_ref()?.is_moving() {
        return None;
    }

    slots
        .iter()
        .filter(|slot| !slot.leaving && !slot.is_restored_without_node(service))
        .find_map(|slot| {
            let outage = outage::affecting(facts, slot.node, &service.spec)?;
            let wait = outage::describe_wait(intent, slot.node, outage);
            Some(Problem {
                message: format!("the update {}", wait.message),
                ..wait
            })
        })
}

//! Compares two intents, so that a node revisits only the services and slots that have changed.

use std::collections::BTreeSet;

use super::{Intent, Service, SlotSet, slots};
use crate::{Name, NodeId, ServiceSpec};

/// Maximum replicas of a service whose data is tracked. Unlike other placement, tracking costs time for each slot.
pub const MAX_SLOTS: u32 = 1000;

/// The services that differ in more than their number of replicas.
///
/// Tasks, endpoints and names that exist do not depend on that number, so scaling leaves them alone.
pub fn changed_services(before: &Intent, now: &Intent) -> BTreeSet<Name> {
    let changes = before.services.diff(&now.services);
    changes
        .filter(|(_, old, new)| old.map(without_size) != new.map(without_size))
        .map(|(name, ..)| name.clone())
        .collect()
}

/// Returns `service` without the values that scaling it changes.
fn without_size(service: &Service) -> Service {
    let spec_without_size = |spec: &ServiceSpec| ServiceSpec {
        // Of the number, only one thing matters: services up to `MAX_SLOTS` keep their slots with their volumes.
        replicas: u32::from(spec.replicas > MAX_SLOTS),
        ..spec.clone()
    };
    // Scaling clears a rollout that has ended, and which holds no task back any more.
    let unfinished_rollout = service
        .rollout
        .clone()
        .filter(|rollout| rollout.is_open() || !rollout.pending.is_empty() || !rollout.surge.is_empty());

    Service {
        index: service.index,
        spec: spec_without_size(&service.spec),
        vips: service.vips.clone(),
        ports: service.ports.clone(),
        generation: service.generation,
        changed: 0,
        // Scaling makes the current specification the previous one.
        previous: Some(spec_without_size(service.previous.as_deref().unwrap_or(&service.spec)).into()),
        rollout: unfinished_rollout,
        // A message for users, such as why a slot has no node.
        problem: None,
    }
}

/// The slots of a service that `node` holds in one of the two intents, and not in the other.
pub fn gained_or_lost_slots(before: &Intent, now: &Intent, service: &Name, node: NodeId) -> SlotSet {
    let old = held_slots(before, service, node);
    let new = held_slots(now, service, node);
    slots::union(&slots::minus(&old, &new), &slots::minus(&new, &old))
}

/// The slots for which [`Intent::holds`] is true.
pub fn held_slots(intent: &Intent, service: &Name, node: NodeId) -> SlotSet {
    let both = [&intent.placements, &intent.leaving];
    slots::union_all(both.into_iter().filter_map(|all| all.get(service)?.get(&node)))
}

//! Finds the slots that a new intent concerns, so that one more task costs a node no visit of its other tasks.
//!
//! A *slot* is a numbered replica of a service, such as `web.1`. The result may be too large, but never too small:
//! any change that this module does not know to be harmless concerns all slots.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId,
    data_rules::DataRules,
    fields::Fields,
    intent::{
        ObjectKey, ObjectRecord, SlotSet,
        changes::{changed_services, gained_or_lost_slots, held_slots},
    },
    map::each_difference,
};

use crate::{
    recovery::EPOCH,
    volumes::{
        replica_files::{service_entries, stack_of},
        templates,
    },
};

/// The slots that `node` gains or loses, and those of its other slots whose running task may need another assignment,
/// or may have to stop. Returns `None` if that may be true of all.
pub fn changed_slots(before: &Intent, now: &Intent, node: NodeId) -> Option<BTreeSet<(Name, u32)>> {
    if differ_outside_services(before, now, node) {
        return None;
    }

    let mut services = changed_services(before, now);
    services.extend(services_with_changed_records(before, now)?);
    services.extend(before.leaving.diff(&now.leaving).map(|(name, ..)| name.clone()));
    let begun = before.fields.cluster.begun_moves.diff(&now.fields.cluster.begun_moves);
    services.extend(begun.map(|(name, ..)| name.clone()));
    services.extend(before.jobs.diff(&now.jobs).map(|(name, ..)| name.clone()));

    services.extend(siblings_with_files(before, now, node));
    services.extend(readers_of_changed_files(before, now, node));

    let mut changed = BTreeSet::new();
    let mut add = |name: &Name, slots: SlotSet| changed.extend(slots.iter().map(|slot| (name.clone(), slot)));
    for name in &services {
        add(name, held_slots(before, name, node));
        add(name, held_slots(now, name, node));
    }
    for (name, ..) in before.placements.diff(&now.placements) {
        add(name, gained_or_lost_slots(before, now, name, node));
    }
    // When a leaving task stops depends on its successor, and on the services that join its namespaces.
    for (name, leaving) in &now.leaving {
        add(name, leaving.get(&node).cloned().unwrap_or_default());
    }
    Some(changed)
}

/// The services on `node` whose stack has a changed service with recorded files. The files that a task expects depend
/// on which of them the other replicas of its stack mount.
fn siblings_with_files(before: &Intent, now: &Intent, node: NodeId) -> Vec<Name> {
    let changed = before.services.diff(&now.services).map(|(name, ..)| name);
    let placed = before.placements.diff(&now.placements).map(|(name, ..)| name);
    let stacks = BTreeSet::from_iter(changed.chain(placed).filter_map(|name| {
        let stack = stack_of(&now.services.get(name).or(before.services.get(name))?.spec);
        (!stack.is_empty() && !service_entries(now, stack, name).is_empty()).then_some(stack)
    }));
    if stacks.is_empty() {
        return Vec::new();
    }

    let siblings = now
        .services
        .iter()
        .filter(|(name, service)| stacks.contains(stack_of(&service.spec)) && now.slots(name, node).is_some());
    siblings.map(|(name, _)| name.clone()).collect()
}

/// The services on `node` for which a rule reads a changed part of the record of files.
fn readers_of_changed_files(before: &Intent, now: &Intent, node: NodeId) -> Vec<Name> {
    let cluster = &now.fields.cluster;
    let changes = before.fields.cluster.replica_files.diff(&cluster.replica_files);
    let stacks = BTreeSet::from_iter(changes.filter_map(|(_, old, new)| Some(new.or(old)?.stack.as_str())));
    if stacks.is_empty() {
        return Vec::new();
    }

    let readers = now.services.iter().filter(|(name, service)| {
        let spec = &service.spec;
        let expects_files = DataRules::of(now, spec) != DataRules::Move && stacks.contains(stack_of(spec));
        // A rival on shared storage may be of any stack.
        let may_have_rival =
            DataRules::can_hold_in_full(cluster) && templates(service).any(|spec| !spec.run().mounts.is_empty());
        (expects_files || may_have_rival) && now.slots(name, node).is_some()
    });
    readers.map(|(name, _)| name.clone()).collect()
}

/// Whether the fields differ in more than the record of files, which changes whenever a writer starts on any node.
/// The begun moves do not count either.
pub fn differ_outside_replica_files(before: &Fields, now: &Fields) -> bool {
    // No `..` here, so that a new field is compared too.
    let Fields {
        cluster: _,
        networks,
        nodes,
        ledgers,
    } = now;
    *networks != before.networks
        || *nodes != before.nodes
        || *ledgers != before.ledgers
        || cluster_differs_outside_replica_files(before, now)
}

/// Like [`differ_outside_replica_files`], for only the cluster's own fields.
pub fn cluster_differs_outside_replica_files(before: &Fields, now: &Fields) -> bool {
    if before.cluster == now.cluster {
        return false;
    }

    let mut cluster = (*before.cluster).clone();
    cluster.replica_files = now.cluster.replica_files.clone();
    cluster.begun_moves = now.cluster.begun_moves.clone();
    cluster != *now.cluster
}

fn differ_outside_services(before: &Intent, now: &Intent, node: NodeId) -> bool {
    // No `..` here, so that the author of a new field has to decide about it.
    let Intent {
        revision,
        cluster,
        nodes,
        networks,
        blocks: _,
        settings,
        fields,
        trust: _,
        services: _,
        placements: _,
        leaving: _,
        jobs: _,
        records: _,
    } = now;
    let is_restored = revision / EPOCH != before.revision / EPOCH;

    is_restored
        || *cluster != before.cluster
        || *nodes != before.nodes
        || *networks != before.networks
        || *settings != before.settings
        || differ_outside_replica_files(&before.fields, fields)
        || has_lost_block(before, now, node)
}

fn has_lost_block(before: &Intent, now: &Intent, node: NodeId) -> bool {
    if before.blocks.same(&now.blocks) {
        return false;
    }

    let mut has_lost = false;
    each_difference(&before.blocks, &now.blocks, |_, old, new| {
        let mut own_blocks = old.into_iter().flatten().filter(|(_, holder)| **holder == node);
        has_lost |= own_blocks.any(|(number, _)| new.and_then(|new| new.get(number)) != Some(&node));
    });
    has_lost
}

/// The services whose records differ in more than their version and the times of their last change. Returns `None` if
/// the record of another kind of object differs.
fn services_with_changed_records(before: &Intent, now: &Intent) -> Option<Vec<Name>> {
    let without_times = |record: &ObjectRecord| ObjectRecord {
        version: 0,
        updated_ms: 0,
        rollout_started_ms: None,
        rollout_ended_ms: None,
        ..record.clone()
    };

    let mut services = Vec::new();
    for (key, old, new) in before.records.diff(&now.records) {
        if old.map(without_times) == new.map(without_times) {
            continue;
        }
        let name: Name = key.split_once('/')?.1.parse().ok()?;
        if ObjectKey::Service(name.clone()).to_string() != *key {
            return None;
        }
        services.push(name);
    }
    Some(services)
}

#[cfg(test)]
mod tests {
    use model::data_rules::MAX_SLOTS;

    use super::*;
    use crate::testing::example_intent;

    fn web() -> Name {
        "web".parse().unwrap()
    }

    fn scale(intent: &mut Intent, replicas: u32) {
        let service = intent.services.get_mut(&web()).unwrap();
        service.previous = Some(service.spec.clone().into());
        service.spec.replicas = replicas;
        service.changed += 1;
    }

    fn place(intent: &mut Intent, node: u64, slots: &[u32]) {
        let placed = intent.placements.get_mut(&web()).unwrap();
        placed.insert(NodeId(node), slots.iter().copied().collect());
    }

    #[test]
    fn a_change_concerns_its_own_slots() {
        type Change = fn(&mut Intent);
        let cases: [(Change, Option<&[u32]>); 9] = [
            (|intent| intent.revision += 1, Some(&[])),
            (|intent| scale(intent, 4), Some(&[])),
            (|intent| place(intent, 1, &[2, 4]), Some(&[1, 4])),
            (|intent| place(intent, 2, &[3, 4]), Some(&[])),
            (|intent| scale(intent, MAX_SLOTS + 1), Some(&[1, 2])),
            (
                |intent| intent.services.get_mut(&web()).unwrap().spec.stop_grace_ms += 1,
                Some(&[1, 2]),
            ),
            (|intent| intent.settings.task_history_limit += 1, None),
            (|intent| intent.blocks.clear(), None),
            (|intent| intent.revision += EPOCH, None),
        ];

        for (n, (change, expected)) in cases.into_iter().enumerate() {
            let mut intent = example_intent();
            change(&mut intent);
            let changed = changed_slots(&example_intent(), &intent, NodeId(1));
            let slots = changed.map(|changed| Vec::from_iter(changed.into_iter().map(|(_, slot)| slot)));
            assert_eq!(slots.as_deref(), expected, "case {n}");
        }
    }
}

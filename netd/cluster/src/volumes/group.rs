//! Finds the volumes and tasks of a node that can only move to another node together.
//!
//! A task needs all of its volumes, a volume takes all of its tasks along, and a Compose project stays on one host.
//! A [`Group`] is the transitive closure of these rules. A *slot* is a numbered replica of a service.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId, STACK_LABEL, ServiceSpec,
    register::{CopyState, Users},
};

use super::mounts::{contains_slot, find_copy, has_data_mounts, is_bind, old_and_new_mounts};

/// Everything that one move of a volume takes along.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub volumes: BTreeSet<String>,
    /// The slots, by service. The set is empty for a service that belongs only through its Compose project.
    pub slots: Users,
}

/// A slot on the node, or a service that is bound to it.
struct Member<'a> {
    service: &'a Name,
    slot: Option<u32>,
    volumes: BTreeSet<String>,
    project: Option<&'a String>,
}

impl Group {
    /// Returns the smallest group on `node` that contains `volumes`.
    pub fn around(intent: &Intent, volumes: BTreeSet<String>, node: NodeId) -> Group {
        let mut group = Group {
            volumes,
            ..Group::default()
        };
        let mut projects = BTreeSet::new();
        let mut remaining = list_members(intent, node);

        while let Some(index) = remaining.iter().position(|other| {
            !other.volumes.is_disjoint(&group.volumes)
                || other.project.is_some_and(|project| projects.contains(project))
        }) {
            let member = remaining.swap_remove(index);
            projects.extend(member.project);
            group.volumes.extend(member.volumes);
            group
                .slots
                .entry(member.service.clone())
                .or_default()
                .extend(member.slot);
        }
        group
    }
}

/// Lists the slots that run or have data on `node`, and the services that a Compose project binds to it.
fn list_members(intent: &Intent, node: NodeId) -> Vec<Member<'_>> {
    let mut hostname = intent.nodes.get(&node).map(|node| &node.hostname);
    let mut slots = Users::new();
    for copy in intent
        .register()
        .volumes
        .values()
        .filter_map(|record| record.copies.get(&node))
    {
        // A removed node's host name is known only from its copies.
        hostname.get_or_insert(&copy.hostname);
        for (name, copy_slots) in &copy.users {
            slots.entry(name.clone()).or_default().extend(copy_slots);
        }
    }
    for (name, service, slot) in intent.tasks_on(node) {
        if has_data_mounts(intent, name, &service.spec) {
            slots.entry(name.clone()).or_default().insert(slot);
        }
    }

    let mut members = Vec::new();
    for (name, service) in &intent.services {
        let labels = &service.spec.labels;
        let is_bound = hostname.is_some() && labels.get(ServiceSpec::HOME_LABEL) == hostname;
        let project = if is_bound { labels.get(STACK_LABEL) } else { None };
        if project.is_some() {
            members.push(Member {
                service: name,
                slot: None,
                volumes: BTreeSet::new(),
                project,
            });
        }

        for slot in slots.remove(name).unwrap_or_default() {
            let sources = old_and_new_mounts(intent, name, service, slot)
                .into_iter()
                .map(|mount| mount.source);
            members.push(Member {
                service: name,
                slot: Some(slot),
                volumes: sources
                    .filter(|source| uses_volume_on(intent, name, slot, source, node))
                    .collect(),
                project,
            });
        }
    }
    members
}

/// Whether `source` is a volume in which the slot has, or may have, data on `node`. Bind mounts never move.
fn uses_volume_on(intent: &Intent, service: &Name, slot: u32, source: &str, node: NodeId) -> bool {
    if is_bind(source) {
        return false;
    }

    let runs_here = intent.holds(service, node, slot);
    match find_copy(intent, source, node) {
        Some(copy) if runs_here => matches!(copy.state, CopyState::Current | CopyState::Unconfirmed),
        Some(copy) => contains_slot(&copy.users, service, slot),
        None => runs_here,
    }
}

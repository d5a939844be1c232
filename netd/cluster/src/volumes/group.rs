//! The volumes and tasks that can only move together.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId, ServiceSpec,
    register::{CopyState, Users},
};

use super::mounts::{copy, has_data_mounts, is_bind, old_and_new};
use crate::STACK_LABEL;

/// A task needs all of its volumes, a volume takes all of its tasks along, and a Compose project stays together.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub volumes: BTreeSet<String>,
    /// A service of the project may have no slot here.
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
    pub fn around(intent: &Intent, volumes: BTreeSet<String>, node: NodeId) -> Group {
        let mut group = Group {
            volumes,
            ..Group::default()
        };
        let mut projects = BTreeSet::new();
        let mut others = members(intent, node);
        while let Some(at) = others.iter().position(|other| {
            !other.volumes.is_disjoint(&group.volumes)
                || other.project.is_some_and(|project| projects.contains(project))
        }) {
            let member = others.swap_remove(at);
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

fn members(intent: &Intent, node: NodeId) -> Vec<Member<'_>> {
    let mut hostname = intent.nodes.get(&node).map(|node| &node.hostname);
    let mut slots = Users::new();
    for copy in intent
        .register()
        .volumes
        .values()
        .filter_map(|record| record.copies.get(&node))
    {
        hostname.get_or_insert(&copy.hostname);
        for (name, own) in &copy.users {
            slots.entry(name.clone()).or_default().extend(own);
        }
    }
    for (name, _, slot) in intent
        .tasks_on(node)
        .filter(|(name, service, _)| has_data_mounts(intent, name, &service.spec))
    {
        slots.entry(name.clone()).or_default().insert(slot);
    }
    let mut members = Vec::new();
    for (name, service) in &intent.services {
        let labels = &service.spec.labels;
        let is_bound = hostname.is_some() && labels.get(ServiceSpec::HOME_LABEL) == hostname;
        let project = labels.get(STACK_LABEL).filter(|_| is_bound);
        members.extend(project.map(|_| Member {
            service: name,
            slot: None,
            volumes: BTreeSet::new(),
            project,
        }));
        for slot in slots.remove(name).unwrap_or_default() {
            let is_here = |source: &String| match copy(intent, source, node) {
                _ if is_bind(source) => false,
                Some(copy) if !intent.holds(name, node, slot) => super::mounts::lists(&copy.users, name, slot),
                Some(copy) => matches!(copy.state, CopyState::Current | CopyState::Unconfirmed),
                None => intent.holds(name, node, slot),
            };
            let sources = old_and_new(intent, name, service, slot)
                .into_iter()
                .map(|mount| mount.source);
            members.push(Member {
                service: name,
                slot: Some(slot),
                volumes: sources.filter(is_here).collect(),
                project,
            });
        }
    }
    members
}

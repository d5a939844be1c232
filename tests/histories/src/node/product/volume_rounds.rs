//! Compares the log with one node's disk, as the leader's volume controller does.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes::{self, FileQuestion, UnnamedUse, VolumeChange, is_bind};
use model::{EndpointId, Intent, NodeId, api::NodeData};

use super::{
    plan::{self, Finding},
    unnamed_volumes::{TARGET_LABEL, covered_volumes},
};
use crate::{disk::is_export, node::Node};

/// What the leader asks the nodes at one revision of the log.
#[derive(Default)]
pub(crate) struct Questions {
    revision: u64,
    register: plan::PendingChecks,
    files: BTreeMap<NodeId, Vec<FileQuestion>>,
}

impl Questions {
    pub(crate) fn update(&mut self, intent: &Intent) {
        if self.revision != intent.revision {
            *self = Questions {
                revision: intent.revision,
                register: plan::pending_checks(intent),
                files: volumes::file_questions(intent),
            };
        }
    }
}

/// Returns the changes that the node's responses lead to. The controller commits them in any order.
pub(crate) fn ask_node(questions: &Questions, intent: &Intent, node: &Node) -> Vec<VolumeChange> {
    let data = node.describe_data();
    let mut changes = Vec::new();

    let mut uses = questions.register.uses.get(&node.id).cloned().unwrap_or_default();
    uses.retain(|used| {
        node.reports
            .get(&EndpointId::task(&used.service, used.slot))
            .is_some_and(|status| {
                plan::has_started(status.state)
                    && (is_bind(&used.volume) || plan::confirms_use(data.volume(&used.volume), status.state))
            })
    });
    if !uses.is_empty() {
        let sources = uses.iter().map(|used| used.volume.clone());
        changes.push(VolumeChange::Used {
            node: node.id,
            unbound: sources.filter(|source| is_export(source)).collect(),
            uses,
        });
    }

    if let Some(copies) = questions.register.copies.get(&node.id) {
        changes.extend(search_volumes(intent, node, &copies.idle));
    }
    changes.extend(take_inventory(intent, node));
    changes.extend(examine_files(questions, node, &data));
    changes
}

/// Returns the changes for those of `names` that are new on the node, or idle and gone.
pub(crate) fn search_volumes(intent: &Intent, node: &Node, names: &BTreeSet<String>) -> Vec<VolumeChange> {
    let data = node.describe_data();
    let idle = volumes::idle_copies(intent).remove(&node.id).unwrap_or_default();

    let changes = names.iter().filter_map(|name| {
        let recorded = volumes::find_copy(intent, name, node.id).map(|copy| copy.state);
        let volumes = [name.clone()].into();
        Some(match plan::compare_copy(name, recorded, idle.contains(name), &data)? {
            Finding::Found => VolumeChange::Found { node: node.id, volumes },
            Finding::Missing => VolumeChange::Missing {
                node: node.id,
                volumes,
                seen: intent.revision,
            },
        })
    });
    changes
        .chain(plan::compare_writers(intent, node.id, names, &data))
        .collect()
}

/// Reports the kept volumes of the started tasks that the log lacks.
pub(crate) fn take_inventory(intent: &Intent, node: &Node) -> Option<VolumeChange> {
    let mut unnamed = Vec::new();
    for (name, service, slot) in intent.tasks_on(node.id) {
        let Some(process) = node.processes.get(&EndpointId::task(name, slot)) else {
            continue;
        };
        if process.generation != service.template(slot).1 {
            continue;
        }

        let recorded = volumes::unnamed_of_slot(intent, name, slot);
        let task = node.slots[&EndpointId::task(name, slot)].last_started.as_ref();
        let mut kept = task.map(covered_volumes).unwrap_or_default();
        kept.retain(|_, volume| node.disk.directories.contains_key(volume));
        let mounted = process
            .mounts
            .iter()
            .filter(|mount| mount.labels.contains_key(TARGET_LABEL));
        kept.extend(mounted.map(|mount| (mount.target.clone(), mount.source.clone())));

        for (target, volume) in kept {
            if recorded.is_none_or(|recorded| !recorded.contains_key(&target)) {
                unnamed.push(UnnamedUse {
                    service: name.clone(),
                    slot,
                    target,
                    volume,
                });
            }
        }
    }

    // Every simulated bind is on its node's disk, so `Used` says all about it.
    (!unnamed.is_empty()).then(|| VolumeChange::Inventory {
        node: node.id,
        unnamed,
        binds: Vec::new(),
        unbound: BTreeSet::new(),
    })
}

fn examine_files(questions: &Questions, node: &Node, data: &NodeData) -> Option<VolumeChange> {
    let mut findings = Vec::new();
    for question in questions.files.get(&node.id)? {
        let store = data.volume(&question.source).or(data.paths.get(&question.source));
        let status = node.reports.get(&EndpointId::task(&question.service, question.slot));
        let has_started = status.is_some_and(|status| {
            Some(status.generation) == question.awaited_generation
                && plan::has_started(status.state)
                && question.accepts_state(status.state)
                && plan::confirms_use(store, status.state)
        });
        findings.extend(question.conclude(has_started, store.map(|store| question.describe_directory(store))));
    }
    (!findings.is_empty()).then_some(VolumeChange::Examined {
        node: node.id,
        findings,
        seen: questions.revision,
    })
}

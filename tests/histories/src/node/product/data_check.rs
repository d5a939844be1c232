//! Asks the data guard whether a task may start, as netd-run's supervisor does.

use std::borrow::Cow;

use model::{EndpointId, Intent, api::Assignment, databases::DatabaseImage};
use serde_json::json;
use stack_edits::DATABASE_PATHS;

use super::{
    rules::{self, Conflict, Findings, ImageKind, Stage, Writer},
    unnamed_volumes::with_kept_volumes,
};
use crate::node::{Node, TaskSlot, exposes_port};

pub(crate) fn find_conflict(node: &Node, id: &EndpointId, intent: &Intent) -> Option<Conflict> {
    let slot = &node.slots[id];
    let task = with_kept_volumes(&slot.task.current()?.task);
    let last_started = slot.last_started.as_ref().map(with_kept_volumes);
    let candidate = Writer {
        task: &task,
        stage: Stage::Upcoming,
        is_incumbent: slot.is_incumbent,
        last_started: last_started.as_deref(),
        container: None,
    };

    let tasks = tasks_with_kept_volumes(node);
    let writers = writers_of(node, &tasks);

    // A simulated disk has no links, so each source is where its spelling says.
    let mut findings = Findings::default();
    let questions = rules::list_questions(&task, &writers);
    findings.image = questions.image.map(|_| {
        let config = json!({"ExposedPorts": {"5432/tcp": {}}, "Volumes": {DATABASE_PATHS[0]: {}}});
        let database = DatabaseImage::from_config(&config).filter(|_| exposes_port(&task));
        database.map_or(ImageKind::Other, ImageKind::Database)
    });
    for (name, identity) in questions.services {
        let exists = intent
            .services
            .get(&name)
            .is_some_and(|service| identity.ends_with(&format!("/{}", service.index)));
        findings.exists.insert((name, identity), exists);
    }
    rules::find_conflict(&candidate, &writers, &findings)
}

fn tasks_with_kept_volumes(node: &Node) -> Vec<Cow<'_, Assignment>> {
    let writers = node.slots.values().flat_map(list_writers);
    writers.map(|writer| with_kept_volumes(writer.task)).collect()
}

fn writers_of<'a>(node: &'a Node, tasks: &'a [Cow<'a, Assignment>]) -> Vec<Writer<'a>> {
    let writers = node.slots.values().flat_map(list_writers);
    writers
        .zip(tasks)
        .map(|(writer, task)| Writer { task, ..writer })
        .collect()
}

fn list_writers(slot: &TaskSlot) -> impl Iterator<Item = Writer<'_>> {
    let assigned = slot.task.assigned().map(|order| &order.task);
    let active = slot
        .task
        .current()
        .filter(|_| slot.task.may_have_processes())
        .map(|order| {
            let stage = if assigned.is_none_or(|next| next.identity != order.task.identity) {
                Stage::Unassigned
            } else if slot.task.is_outdated() {
                Stage::Replaced
            } else {
                Stage::Active
            };
            (&order.task, stage)
        });

    let upcoming = assigned.map(|task| (task, Stage::Upcoming));
    let accepted = active.into_iter().chain(upcoming).map(|(task, stage)| Writer {
        task,
        stage,
        is_incumbent: slot.is_incumbent,
        last_started: slot.last_started.as_ref(),
        container: None,
    });
    accepted.chain(slot.task.held_order().map(|order| Writer::of_held_update(&order.task)))
}

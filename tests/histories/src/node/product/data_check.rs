//! Asks the data guard whether a task may start, as netd-run's supervisor does.

use model::{EndpointId, Intent};

use super::{
    rules::{self, Conflict, Findings, Stage, Writer},
    unnamed_volumes::with_kept_volumes,
};
use crate::node::{Node, TaskSlot};

pub(crate) fn find_conflict(node: &Node, id: &EndpointId, intent: &Intent) -> Option<Conflict> {
    let slot = &node.slots[id];
    let task = with_kept_volumes(&slot.task.current()?.task);
    let last_started = slot.last_started.as_ref().map(with_kept_volumes);
    let candidate = Writer {
        task: &task,
        stage: Stage::Upcoming,
        is_incumbent: slot.is_incumbent,
        last_started: last_started.as_deref(),
    };

    let as_assigned = Vec::from_iter(node.slots.values().flat_map(list_writers));
    let tasks = Vec::from_iter(as_assigned.iter().map(|writer| with_kept_volumes(writer.task)));
    let writers = Vec::from_iter(
        as_assigned
            .iter()
            .zip(&tasks)
            .map(|(writer, task)| Writer { task, ..*writer }),
    );

    // A simulated disk has no links, so each source is where its spelling says.
    let mut findings = Findings::default();
    for (name, identity) in rules::list_questions(&task, &writers).services {
        let exists = intent
            .services
            .get(&name)
            .is_some_and(|service| identity.ends_with(&format!("/{}", service.index)));
        findings.exists.insert((name, identity), exists);
    }
    rules::find_conflict(&candidate, &writers, &findings)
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
    active.into_iter().chain(upcoming).map(|(task, stage)| Writer {
        task,
        stage,
        is_incumbent: slot.is_incumbent,
        last_started: slot.last_started.as_ref(),
    })
}

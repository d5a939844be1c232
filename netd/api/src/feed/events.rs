//! Derives the events of `/v1/watch/events` by comparing two snapshots of this node's knowledge.
//!
//! An event says that an object was created, updated or removed. It carries the object's labels, for filtering.

use std::fmt::Display;

use cluster::view::for_each_changed_row;
use model::{
    Intent,
    api::{Event, EventAction, FileKind, NodeHealth, TaskInfo},
    intent::ObjectKey,
    map::each_difference,
};
use netd_util::clock::unix_ms;
use serde::Serialize;

use super::{
    change_log::{Change, ChangeLog, Object, UNVERSIONED},
    endpoint_info::describe_endpoint,
    objects::{Sources, changed_nodes},
};
use crate::http::labels::{self, Labels};

/// The action that leads from `old` to `new`, and the object's last value.
fn classify_change<T>(old: Option<T>, new: Option<T>) -> Option<(EventAction, T)> {
    match (old, new) {
        (None, Some(new)) => Some((EventAction::Created, new)),
        (Some(_), Some(new)) => Some((EventAction::Updated, new)),
        (old, None) => Some((EventAction::Removed, old?)),
    }
}

/// Returns the name that a state has in JSON, or `None` if it is no string.
fn state_name(state: impl Serialize) -> Option<String> {
    serde_json::to_value(state).ok()?.as_str().map(str::to_owned)
}

/// Creates an event at the current time. Objects without a state pass `()`.
fn new_event(kind: &str, name: impl Display, action: EventAction, state: impl Serialize) -> Event {
    Event {
        at_ms: unix_ms(),
        kind: kind.to_owned(),
        name: name.to_string(),
        action,
        node: None,
        id: None,
        state: if action == EventAction::Removed {
            None
        } else {
            state_name(state)
        },
        message: String::new(),
    }
}

fn encode(event: Event, labels: &Labels) -> Change {
    let object = Object::encode(&event, labels, UNVERSIONED);
    (event.name, Some(object))
}

/// Events of everything but tasks.
pub(super) fn changes(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = node_events(before, now);
    events.extend(network_events(before, now));
    events.extend(file_events(before, now));
    events.extend(service_events(before, now));
    events.extend(endpoint_events(before, now));
    events
}

fn node_events(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for id in changed_nodes(before, now) {
        let old = before.intent.nodes.get(&id);
        let new = now.intent.nodes.get(&id);
        let old_meta = before.intent.meta(&ObjectKey::Node(id));
        let new_meta = now.intent.meta(&ObjectKey::Node(id));
        let new_health =
            Some(now.health(id)).filter(|health| *health != before.health(id) && *health != NodeHealth::Unknown);
        if old == new && old_meta == new_meta && new_health.is_none() {
            continue;
        }

        if let Some((action, node)) = classify_change(old, new) {
            let mut event = new_event("node", &node.hostname, action, new_health);
            event.node = Some(id);
            event.id = Some(new_meta.id);
            events.push(encode(event, &node.labels));
        }
    }
    events
}

/// An object, and the version of the cluster's state that it comes from.
struct Subject<'a, T> {
    object: T,
    intent: &'a Intent,
}

/// Returns the events that lead from the old to the new object, each with the object's last value.
///
/// If the name was reused in between, these are a removal and a creation.
fn object_events<'a, T>(
    key: &ObjectKey,
    before: &'a Sources,
    now: &'a Sources,
    old: Option<T>,
    new: Option<T>,
) -> Vec<(Event, Subject<'a, T>)> {
    let old = old.map(|object| Subject {
        object,
        intent: &before.intent,
    });
    let new = new.map(|object| Subject {
        object,
        intent: &now.intent,
    });
    let steps = match (old, new) {
        (Some(old), Some(new)) if old.intent.meta(key).id != new.intent.meta(key).id => {
            vec![(EventAction::Removed, old), (EventAction::Created, new)]
        }
        (old, new) => Vec::from_iter(classify_change(old, new)),
    };

    let events = steps.into_iter().map(|(action, subject)| {
        let mut event = new_event(key.kind(), key.name(), action, ());
        event.id = Some(subject.intent.meta(key).id);
        (event, subject)
    });
    events.collect()
}

fn network_events(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    if !before.intent.networks.same(&now.intent.networks) {
        each_difference(&before.intent.networks, &now.intent.networks, |name, old, new| {
            for (event, subject) in object_events(&ObjectKey::Network(name.clone()), before, now, old, new) {
                events.push(encode(event, labels::of_network(subject.intent, name)));
            }
        });
    }
    events
}

fn file_events(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for kind in [FileKind::Secret, FileKind::Config] {
        for (name, [old, new]) in before.intent.changed_records(&now.intent, kind.noun()) {
            for (event, subject) in object_events(&ObjectKey::File(kind, name.to_owned()), before, now, old, new) {
                events.push(encode(event, &subject.object.labels));
            }
        }
    }
    events
}

fn service_events(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for (name, old, new) in before.intent.services.diff(&now.intent.services) {
        // Only a rollout's state counts here. Its single steps are events of its tasks.
        let old_rollout = old
            .and_then(|service| service.rollout.as_ref())
            .map(|rollout| &rollout.state);
        let new_rollout = new
            .and_then(|service| service.rollout.as_ref())
            .map(|rollout| &rollout.state);
        let old_content = old.map(|service| (service.changed, &service.spec, &service.problem));
        let new_content = new.map(|service| (service.changed, &service.spec, &service.problem));
        if old_rollout == new_rollout && old_content == new_content {
            continue;
        }

        for (mut event, subject) in object_events(&ObjectKey::Service(name.clone()), before, now, old, new) {
            let service = subject.object;
            if event.action != EventAction::Removed {
                if old_rollout != new_rollout {
                    event.state = state_name(new_rollout);
                }
                event.message = service.problem.clone().unwrap_or_default();
            }
            events.push(encode(event, &service.spec.labels));
        }
    }
    events
}

fn endpoint_events(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for_each_changed_row(&before.facts, &now.facts, |node, key, old, new| {
        let old = old.and_then(|row| describe_endpoint(node, key, row));
        let new = new.and_then(|row| describe_endpoint(node, key, row));
        if old.as_ref().map(|e| e.state) != new.as_ref().map(|e| e.state)
            && let Some((action, info)) = classify_change(old, new)
        {
            let mut event = new_event("endpoint", &info.at.id, action, info.state);
            event.node = Some(node);
            let intent = if action == EventAction::Removed {
                &before.intent
            } else {
                &now.intent
            };
            events.push(encode(event, labels::of_service(intent, info.service.as_ref())));
        }
    });
    events
}

/// Events between two versions of the log of tasks.
pub(super) fn of_tasks(before: &ChangeLog, now: &ChangeLog) -> Vec<Change> {
    let events = before.objects.diff(&now.objects).filter_map(|(_, old, new)| {
        let labels = &new.or(old)?.labels;
        let old = old.and_then(|object| serde_json::from_str::<TaskInfo>(&object.json).ok());
        let new = new.and_then(|object| serde_json::from_str::<TaskInfo>(&object.json).ok());
        let status = |task: &TaskInfo| (task.state, task.restarts, task.health);
        if old.as_ref().map(status) == new.as_ref().map(status) {
            return None;
        }

        let (action, task) = classify_change(old, new)?;
        let mut event = new_event("task", &task.id, action, task.state);
        event.node = Some(task.node);
        event.message = task.message;
        Some(encode(event, labels))
    });
    events.collect()
}

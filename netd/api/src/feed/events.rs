//! Describes the difference between two views as events.

use std::fmt::Display;

use cluster::view::{each_difference, each_row};
use model::{
    Intent,
    api::{Event, EventAction, FileKind, NodeHealth, TaskInfo},
    intent::ObjectKey,
};
use netd_util::clock::unix_ms;
use serde::Serialize;

use super::{
    change_log::{Change, ChangeLog, Object},
    endpoint_info::endpoint,
    objects::{Sources, changed_nodes},
};
use crate::http::labels::{self, Labels};

/// The action that leads from `old` to `new`, and the object's last value.
fn action<T>(old: Option<T>, new: Option<T>) -> Option<(EventAction, T)> {
    match (old, new) {
        (None, Some(new)) => Some((EventAction::Created, new)),
        (Some(_), Some(new)) => Some((EventAction::Updated, new)),
        (old, None) => Some((EventAction::Removed, old?)),
    }
}

/// The name of a state in JSON.
fn word(state: impl Serialize) -> Option<String> {
    serde_json::to_value(state).ok()?.as_str().map(str::to_owned)
}

fn event(kind: &str, name: impl Display, action: EventAction, state: impl Serialize) -> Event {
    Event {
        at_ms: unix_ms(),
        kind: kind.to_owned(),
        name: name.to_string(),
        action,
        node: None,
        id: None,
        state: word(state).filter(|_| action != EventAction::Removed),
        message: String::new(),
    }
}

fn encode(event: Event, labels: &Labels) -> Change {
    let object = Object::encode(&event, labels, 0);
    (event.name, Some(object))
}

/// Events of everything but tasks.
pub(super) fn changes(before: &Sources, now: &Sources) -> Vec<Change> {
    [nodes, networks, files, services, endpoints]
        .into_iter()
        .flat_map(|of| of(before, now))
        .collect()
}

fn nodes(before: &Sources, now: &Sources) -> Vec<Change> {
    let events = changed_nodes(before, now).into_iter().filter_map(|id| {
        let (old, new) = (before.intent.nodes.get(&id), now.intent.nodes.get(&id));
        let health = Some(now.health(id)).filter(|h| *h != before.health(id) && *h != NodeHealth::Unknown);
        let [was, is] = [before, now].map(|view| view.intent.meta(&ObjectKey::Node(id)));
        let (action, node) = action(old, new).filter(|_| old != new || was != is || health.is_some())?;
        let mut event = event("node", &node.hostname, action, health);
        (event.node, event.id) = (Some(id), Some(is.id));
        Some(encode(event, &node.labels))
    });
    events.collect()
}

/// The actions that lead from the old to the new object, each with the object's last value and its intent. A name that
/// was reused in between gives two.
fn actions<'a, T>(
    key: &ObjectKey,
    [before, now]: [&'a Sources; 2],
    old: Option<T>,
    new: Option<T>,
) -> Vec<(Event, T, &'a Intent)> {
    let [old, new] =
        [(old, before), (new, now)].map(|(object, view)| Some((object?, view.intent.meta(key).id, &*view.intent)));
    let steps = match (old, new) {
        (Some(old), Some(new)) if old.1 != new.1 => [action(Some(old), None), action(None, Some(new))],
        (old, new) => [action(old, new), None],
    };
    let events = steps.into_iter().flatten().map(|(action, (object, id, intent))| {
        let mut event = event(key.kind(), key.name(), action, ());
        event.id = Some(id);
        (event, object, intent)
    });
    events.collect()
}

fn networks(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    if !before.intent.networks.same(&now.intent.networks) {
        each_difference(&before.intent.networks, &now.intent.networks, |name, old, new| {
            for (event, _, intent) in actions(&ObjectKey::Network(name.clone()), [before, now], old, new) {
                events.push(encode(event, labels::of_network(intent, name)));
            }
        });
    }
    events
}

fn files(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for kind in [FileKind::Secret, FileKind::Config] {
        for (name, [old, new]) in before.intent.changed_records(&now.intent, kind.noun()) {
            let all = actions(&ObjectKey::File(kind, name.to_owned()), [before, now], old, new);
            events.extend(all.into_iter().map(|(event, record, _)| encode(event, &record.labels)));
        }
    }
    events
}

fn services(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    for (name, old, new) in before.intent.services.diff(&now.intent.services) {
        let [was, is] = [old, new].map(|s| s.and_then(|s| s.rollout.as_ref()).map(|r| &r.state));
        // The steps of a rolling update are events of its tasks.
        let [had, has] = [old, new].map(|s| s.map(|s| (s.changed, &s.spec, &s.problem)));
        if was == is && had == has {
            continue;
        }
        for (mut event, service, _) in actions(&ObjectKey::Service(name.clone()), [before, now], old, new) {
            if event.action != EventAction::Removed {
                event.state = word(is.filter(|_| was != is));
                event.message = service.problem.clone().unwrap_or_default();
            }
            events.push(encode(event, &service.spec.labels));
        }
    }
    events
}

fn endpoints(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    each_row(&before.facts, &now.facts, |node, key, old, new| {
        let [old, new] = [old, new].map(|row| endpoint(node, key, row?));
        if old.as_ref().map(|e| e.state) != new.as_ref().map(|e| e.state)
            && let Some((action, info)) = action(old, new)
        {
            let mut event = event("endpoint", &info.at.id, action, info.state);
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
        let [old, new] = [old, new].map(|o| serde_json::from_str::<TaskInfo>(&o?.json).ok());
        let [was, is] = [&old, &new].map(|t| t.as_ref().map(|t| (t.state, t.restarts, t.health)));
        let (action, task) = action(old, new).filter(|_| was != is)?;
        let mut event = event("task", &task.id, action, task.state);
        (event.node, event.message) = (Some(task.node), task.message);
        Some(encode(event, labels))
    });
    events.collect()
}

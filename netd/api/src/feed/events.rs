//! Describes the difference between two views as events.

use std::{
    fmt::Display,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster::view::each_difference;
use model::api::{Event, EventAction, NodeHealth, TaskInfo};
use serde::Serialize;

use super::{
    change_log::{Change, ChangeLog, Object},
    objects::{Sources, changed_nodes, each_changed_row},
};
use crate::{
    labels::{self, Labels, NO_LABELS},
    watch::endpoint,
};

/// The action that leads from `old` to `new`, and the object's last value.
fn action<T>(old: Option<T>, new: Option<T>) -> Option<(EventAction, T)> {
    match (old, new) {
        (None, Some(new)) => Some((EventAction::Created, new)),
        (Some(_), Some(new)) => Some((EventAction::Updated, new)),
        (old, None) => Some((EventAction::Removed, old?)),
    }
}

fn event(kind: &str, name: impl Display, action: EventAction, state: impl Serialize) -> Event {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let state = serde_json::to_value(state).unwrap_or_default();
    Event {
        at_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
        kind: kind.to_owned(),
        name: name.to_string(),
        action,
        node: None,
        state: state
            .as_str()
            .filter(|_| action != EventAction::Removed)
            .map(str::to_owned),
        message: String::new(),
    }
}

fn encode(event: Event, labels: &Labels) -> Change {
    let object = Object::encode(&event, labels, 0);
    (event.name, Some(object))
}

/// Events of everything but tasks.
pub(super) fn between(before: &Sources, now: &Sources) -> Vec<Change> {
    [nodes, networks, services, endpoints]
        .into_iter()
        .flat_map(|of| of(before, now))
        .collect()
}

fn nodes(before: &Sources, now: &Sources) -> Vec<Change> {
    let events = changed_nodes(before, now).into_iter().filter_map(|id| {
        let (old, new) = (before.intent.nodes.get(&id), now.intent.nodes.get(&id));
        let health = Some(now.health(id)).filter(|h| *h != before.health(id) && *h != NodeHealth::Unknown);
        let (action, node) = action(old, new).filter(|_| old != new || health.is_some())?;
        let mut event = event("node", &node.hostname, action, health);
        event.node = Some(id);
        Some(encode(event, &node.labels))
    });
    events.collect()
}

fn networks(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    if !before.intent.networks.same(&now.intent.networks) {
        each_difference(&before.intent.networks, &now.intent.networks, |name, old, new| {
            events.extend(action(old, new).map(|(action, _)| encode(event("network", name, action, ()), &NO_LABELS)));
        });
    }
    events
}

fn services(before: &Sources, now: &Sources) -> Vec<Change> {
    let events = before
        .intent
        .services
        .diff(&now.intent.services)
        .filter_map(|(name, old, new)| {
            let [was, is] = [old, new].map(|s| s.and_then(|s| s.rollout.as_ref()).map(|r| &r.state));
            // The steps of a rolling update are events of its tasks.
            let [had, has] = [old, new].map(|s| s.map(|s| (s.changed, &s.spec, &s.problem)));
            let (action, service) = action(old, new).filter(|_| was != is || had != has)?;
            let mut event = event("service", name, action, is.filter(|_| was != is));
            event.message = new.and_then(|s| s.problem.clone()).unwrap_or_default();
            Some(encode(event, &service.spec.labels))
        });
    events.collect()
}

fn endpoints(before: &Sources, now: &Sources) -> Vec<Change> {
    let mut events = Vec::new();
    each_changed_row(before, now, |node, key, old, new| {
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

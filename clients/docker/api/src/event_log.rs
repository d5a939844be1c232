//! The log of the events that dockerd cannot report. `GET /events` merges it with dockerd's own.
//!
//! Swarm's events are derived from the differences between consecutive versions of the cluster's mirror. The health
//! and network events of tasks' containers are appended by other modules.

use std::collections::BTreeMap;

use model::{
    Map, Meta,
    api::{FileInfo, NetworkInfo, NodeInfo, ServiceInfo},
    spec::Mode,
};
use netd_support::sync::watch;
use netd_swarm::node;
use netd_util::clock::unix_nanos;
use serde_json::{Value, json};

use crate::mirror::{Cluster, Kind};

/// The number of events that are kept for the parameter `since` and for slow clients.
const HISTORY_LENGTH: usize = 4096;
pub(crate) const NANOS_PER_SECOND: u64 = 1_000_000_000;

#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) scope: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) action: &'static str,
    pub(crate) id: String,
    pub(crate) attributes: BTreeMap<String, String>,
    /// Unix time. It strictly increases within the log.
    pub(crate) nanos: u64,
}

impl Event {
    pub(crate) fn to_docker(&self) -> Value {
        let mut event = json!({
            "Type": self.kind,
            "Action": self.action,
            "Actor": {"ID": self.id, "Attributes": self.attributes},
            "scope": self.scope,
            "time": self.nanos / NANOS_PER_SECOND,
            "timeNano": self.nanos,
        });
        if self.kind == "container" {
            // The legacy fields, for clients before API 1.52.
            event["status"] = json!(self.action);
            event["id"] = json!(self.id);
            event["from"] = json!(self.attributes.get("image"));
        }
        event
    }
}

/// Each update of the channel clones the history, which a persistent map makes cheap.
#[derive(Clone, Default)]
struct History {
    /// By their number, which counts from the first event that was ever recorded.
    events: Map<usize, Event>,
    /// Number of events that have left the front.
    dropped: usize,
}

#[derive(Clone, Default)]
pub(crate) struct EventLog(watch::Sender<History>);

/// A client's place in the log.
pub(crate) struct Cursor {
    history: watch::Receiver<History>,
    next: usize,
}

impl Cursor {
    /// Waits for the next event. Returns `None` if the client was so slow that the log has dropped it.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        let next = self.next;
        let history = self
            .history
            .wait_for(|history| history.dropped + history.events.len() > next)
            .await
            .ok()?;
        self.next += 1;
        history.events.get(&next).cloned()
    }
}

impl EventLog {
    /// Returns the past events that are `wanted`, and a cursor for all later events.
    pub(crate) fn open(&self, wanted: impl Fn(&Event) -> bool) -> (Vec<Event>, Cursor) {
        let history = self.0.borrow();
        let cursor = Cursor {
            history: self.0.subscribe(),
            next: history.dropped + history.events.len(),
        };
        (
            history.events.values().filter(|event| wanted(event)).cloned().collect(),
            cursor,
        )
    }

    /// Appends the events for one change of the mirror.
    ///
    /// As in Swarm, only managers have these events. The first snapshot of a kind causes none.
    pub(crate) fn record(&self, before: &Cluster, after: &Cluster) {
        let is_followed = |kind| before.is_manager() && before.has(kind) && after.has(kind);
        if is_followed(Kind::Nodes) {
            self.record_changes("node", &before.nodes, &after.nodes, node_actor);
        }
        if is_followed(Kind::Services) {
            self.record_changes("service", &before.services, &after.services, service_actor);
        }
        if is_followed(Kind::Networks) {
            self.record_changes("network", &before.networks, &after.networks, network_actor);
        }
        if is_followed(Kind::Secrets) {
            self.record_changes("secret", &before.secrets, &after.secrets, file_actor);
        }
        if is_followed(Kind::Configs) {
            self.record_changes("config", &before.configs, &after.configs, file_actor);
        }
    }

    /// Appends an event for each changed object. `describe` returns `None` for objects that clients must not see.
    fn record_changes<T: Clone + PartialEq>(
        &self,
        kind: &'static str,
        before: &Map<String, T>,
        after: &Map<String, T>,
        describe: fn(&T) -> Option<Actor>,
    ) {
        for (_, old, new) in before.diff(after) {
            match (old.and_then(describe), new.and_then(describe)) {
                (old, new) if old == new => {}
                (Some(old), Some(new)) if old.id == new.id => {
                    self.append_swarm_event(kind, "update", &new, new.changes_from(&old))
                }
                (old, new) => {
                    if let Some(old) = old {
                        self.append_swarm_event(kind, "remove", &old, BTreeMap::new());
                    }
                    if let Some(new) = new {
                        self.append_swarm_event(kind, "create", &new, BTreeMap::new());
                    }
                }
            }
        }
    }

    fn append_swarm_event(
        &self,
        kind: &'static str,
        action: &'static str,
        actor: &Actor,
        mut attributes: BTreeMap<String, String>,
    ) {
        attributes.insert("name".to_owned(), actor.name.clone());
        self.append(Event {
            scope: "swarm",
            kind,
            action,
            id: actor.id.clone(),
            attributes,
            nanos: unix_nanos(),
        });
    }

    /// Appends an event about a container. `container` is dockerd's inspection of it.
    pub(crate) fn record_container_event(&self, action: &'static str, container: &Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let labels = container["Config"]["Labels"].as_object().into_iter().flatten();
        let mut attributes: BTreeMap<_, _> = labels.map(|(key, value)| (key.clone(), text(value))).collect();
        attributes.insert("image".into(), text(&container["Config"]["Image"]));
        attributes.insert("name".into(), text(&container["Name"]).replace('/', ""));

        self.append(Event {
            scope: "local",
            kind: "container",
            action,
            id: text(&container["Id"]),
            attributes,
            nanos: unix_nanos(),
        });
    }

    pub(crate) fn append(&self, mut event: Event) {
        self.0.send_modify(|history| {
            let last = history.events.values().next_back();
            event.nanos = event.nanos.max(last.map_or(0, |last| last.nanos + 1));

            if history.events.len() == HISTORY_LENGTH {
                history.events.remove(&history.dropped);
                history.dropped += 1;
            }
            history.events.insert(history.dropped + history.events.len(), event);
        });
    }
}

/// The part of an object that events report.
#[derive(PartialEq)]
struct Actor {
    id: String,
    version: u64,
    name: String,
    /// A JSON object. A change of one of its fields is reported as `FIELD.old` and `FIELD.new`.
    fields: Value,
}

impl Actor {
    fn new(meta: &Meta, name: impl ToString, fields: Value) -> Actor {
        Actor {
            id: meta.id.clone(),
            version: meta.version,
            name: name.to_string(),
            fields,
        }
    }

    fn changes_from(&self, before: &Actor) -> BTreeMap<String, String> {
        let mut changes = BTreeMap::new();
        for (key, new) in self.fields.as_object().into_iter().flatten() {
            let old = &before.fields[key];
            if new.is_null() || new == old {
                continue;
            }
            if !old.is_null() {
                changes.insert(format!("{key}.old"), attribute_text(old));
            }
            changes.insert(format!("{key}.new"), attribute_text(new));
        }
        changes
    }
}

fn attribute_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn node_actor(info: &NodeInfo) -> Option<Actor> {
    let fields = json!({
        "availability": info.availability,
        "desiredrole": info.role,
        "role": info.role,
        "state": node::state(info),
        "reachability": node::reachability(info),
        "leader": info.leader,
    });
    Some(Actor::new(&info.meta, &info.hostname, fields))
}

fn service_actor(info: &ServiceInfo) -> Option<Actor> {
    let spec = &info.service.spec;
    let fields = json!({
        "image": spec.run.as_ref()?.image.as_ref()?,
        "replicas": (spec.mode == Mode::Replicated).then_some(spec.replicas),
        "updatestate": netd_swarm::service::update_state(&info.service),
    });
    Some(Actor::new(
        &info.meta,
        netd_swarm::service::name(&info.name, spec),
        fields,
    ))
}

fn network_actor(info: &NetworkInfo) -> Option<Actor> {
    Some(Actor::new(&info.meta, netd_swarm::network::name(info), json!({})))
}

fn file_actor(info: &FileInfo) -> Option<Actor> {
    if netd_swarm::file::is_hidden(&info.name) {
        return None;
    }
    Some(Actor::new(&info.meta, &info.name, json!({})))
}

//! Swarm's events, made from the differences between versions of the mirror, and the health events of tasks.

use std::collections::BTreeMap;

use model::{
    Map, Meta,
    api::{FileInfo, NetworkInfo, NodeInfo, ServiceInfo},
    spec::Mode,
};
use netd_swarm::node;
use netd_sync::watch;
use netd_util::clock::unix_nanos;
use serde_json::{Value, json};

use crate::mirror::{Cluster, Kind};

/// Events that are kept for `since` and for slow clients.
const HISTORY: usize = 4096;
pub(crate) const NANOS_PER_SECOND: u64 = 1_000_000_000;

#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) scope: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) action: &'static str,
    pub(crate) id: String,
    pub(crate) attributes: BTreeMap<String, String>,
    /// Since 1970. It rises with every event.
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
            (event["status"], event["id"]) = (json!(self.action), json!(self.id));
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
    /// `None` if the client was so slow that the log has dropped its next event.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        let next = self.next;
        let history = self
            .history
            .wait_for(|h| h.dropped + h.events.len() > next)
            .await
            .ok()?;
        self.next += 1;
        history.events.get(&next).cloned()
    }
}

impl EventLog {
    /// The past events that are `wanted`, and the place of the next one.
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

    /// As in Swarm, only managers have these events. A first snapshot makes none.
    pub(crate) fn record(&self, before: &Cluster, after: &Cluster) {
        let followed = |kind| before.is_manager() && before.has(kind) && after.has(kind);
        if followed(Kind::Nodes) {
            self.compare("node", &before.nodes, &after.nodes, of_node);
        }
        if followed(Kind::Services) {
            self.compare("service", &before.services, &after.services, of_service);
        }
        if followed(Kind::Networks) {
            self.compare("network", &before.networks, &after.networks, of_network);
        }
        if followed(Kind::Secrets) {
            self.compare("secret", &before.secrets, &after.secrets, of_file);
        }
        if followed(Kind::Configs) {
            self.compare("config", &before.configs, &after.configs, of_file);
        }
    }

    fn compare<T: Clone + PartialEq>(
        &self,
        kind: &'static str,
        before: &Map<String, T>,
        after: &Map<String, T>,
        describe: fn(&T) -> Option<Actor>,
    ) {
        for (_, old, new) in before.diff(after) {
            match (old.and_then(describe), new.and_then(describe)) {
                (old, new) if old == new => {}
                (Some(old), Some(new)) if old.id == new.id => self.push(kind, "update", &new, new.changes_from(&old)),
                (old, new) => {
                    old.inspect(|old| self.push(kind, "remove", old, BTreeMap::new()));
                    new.inspect(|new| self.push(kind, "create", new, BTreeMap::new()));
                }
            }
        }
    }

    fn push(&self, kind: &'static str, action: &'static str, actor: &Actor, mut attributes: BTreeMap<String, String>) {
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

    /// Takes dockerd's description of the container.
    pub(crate) fn record_of_container(&self, action: &'static str, container: &Value) {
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

            if history.events.len() == HISTORY {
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
    /// An object. A change of a field is reported as `FIELD.old` and `FIELD.new`.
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
        let fields = self.fields.as_object().into_iter().flatten();
        let changed = fields.filter(|(key, new)| !new.is_null() && before.fields[*key] != **new);
        changed
            .flat_map(|(key, new)| [(format!("{key}.old"), &before.fields[key]), (format!("{key}.new"), new)])
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key, value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
            .collect()
    }
}

fn of_node(info: &NodeInfo) -> Option<Actor> {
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

fn of_service(info: &ServiceInfo) -> Option<Actor> {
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

fn of_network(info: &NetworkInfo) -> Option<Actor> {
    Some(Actor::new(&info.meta, netd_swarm::network::name(info), json!({})))
}

fn of_file(info: &FileInfo) -> Option<Actor> {
    (!netd_swarm::file::is_hidden(&info.name)).then(|| Actor::new(&info.meta, &info.name, json!({})))
}

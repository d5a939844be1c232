//! Entity tags, with which a client makes a change conditional (`If-Match`) on the version that it has read.
//!
//! A tag covers what users set, and is computed rather than stored. For services, secrets and configs it is the
//! revision of the last change; for other objects it is a hash. The state machine compares tags while it applies
//! the log, so all releases must compute the same ones.

use std::collections::BTreeMap;

use model::{
    Annotations, ClusterSettings, NodeId,
    fields::Fields,
    intent::{Availability, Network, ObjectKey, Role, Service},
};
use ring::digest::{SHA256, digest};
use serde::Serialize;

use super::{Cause, Command, CommandRefusal, State};
use crate::files::StoredFile;

pub fn of_service(service: &Service) -> String {
    service.changed.to_string()
}

pub fn of_file(file: &StoredFile) -> String {
    file.changed.to_string()
}

pub fn of_network(network: &Network) -> String {
    hash(network)
}

pub fn of_node(
    id: NodeId,
    role: Role,
    availability: Availability,
    labels: &BTreeMap<String, String>,
    max_tasks: Option<u32>,
) -> String {
    hash(&(id, role, availability, labels, max_tasks))
}

pub fn of_settings(settings: &ClusterSettings) -> String {
    hash(settings)
}

/// Makes the tag of a node or of the settings cover their annotations.
pub fn annotated(tag: String, annotations: &Annotations) -> String {
    if annotations.is_empty() {
        tag
    } else {
        hash(&(tag, annotations))
    }
}

/// Makes the tag of a network, a node or the settings cover their named fields. Apply it last.
pub fn with_fields(tag: String, fields: &Fields, key: &ObjectKey) -> String {
    match fields.json(key) {
        Some(json) => hash(&(tag, json)),
        None => tag,
    }
}

/// Hashes the JSON form, which omits the fields of later releases at their defaults.
fn hash(value: &impl Serialize) -> String {
    let hash = digest(&SHA256, &serde_json::to_vec(value).unwrap_or_default());
    let prefix = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(prefix))
}

impl State {
    /// The entity tag of an object, if it exists.
    pub fn tag(&self, key: &ObjectKey) -> Option<String> {
        let intent = &self.intent;
        let tag = match key {
            ObjectKey::Service(name) => return intent.services.get(name).map(of_service),
            ObjectKey::File(kind, name) => return self.files.of(*kind).get(name).map(of_file),
            ObjectKey::Network(name) => of_network(intent.networks.get(name)?),
            ObjectKey::Node(id) => {
                let node = intent.nodes.get(id)?;
                let tag = of_node(*id, node.role, node.availability, &node.labels, node.max_tasks);
                annotated(tag, &intent.record(key).annotations)
            }
            ObjectKey::Cluster => {
                if !self.is_initialised() {
                    return None;
                }
                annotated(of_settings(&intent.settings), &intent.record(key).annotations)
            }
        };
        Some(with_fields(tag, &intent.fields, key))
    }

    /// Refuses an object that does not exist.
    pub(super) fn check_exists(&self, key: &ObjectKey) -> Result<(), CommandRefusal> {
        match key {
            ObjectKey::Service(name) => _ = self.service(name)?,
            ObjectKey::File(kind, name) => _ = self.files.get(*kind, name)?,
            ObjectKey::Network(name) => _ = self.network(name)?,
            ObjectKey::Node(id) => _ = self.node(*id)?,
            ObjectKey::Cluster => {}
        }
        Ok(())
    }

    /// Refuses `command` unless the object that it changes has one of `tags`.
    pub(super) fn check_tag(&self, tags: &[String], command: &Command) -> Result<(), CommandRefusal> {
        let key = command.object().ok_or_else(|| {
            CommandRefusal::invalid("this change has no object with an ETag", "send it without If-Match")
        })?;
        self.check_exists(&key)?;

        let tag = self.tag(&key).unwrap_or_default();
        if tags.contains(&tag) {
            return Ok(());
        }

        let kind = key.kind();
        Err(CommandRefusal::conflict(
            Cause::new("changed", kind, key.name()),
            format!("the {kind} was changed meanwhile: its ETag is now {tag:?}"),
            "read it again, then repeat the change with its new ETag",
        ))
    }
}

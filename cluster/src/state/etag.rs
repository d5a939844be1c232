//! Entity tags for compare-and-set. A tag covers what users set, and is not stored.
//!
//! `apply` compares them, so all releases must compute the same tags.

use std::collections::BTreeMap;

use model::{
    ClusterSettings, NodeId,
    intent::{Availability, Network, Role, Service},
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

/// Hashes the JSON form, which omits the fields of later releases at their defaults.
fn hash(value: &impl Serialize) -> String {
    let hash = digest(&SHA256, &serde_json::to_vec(value).unwrap_or_default());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(first))
}

impl State {
    /// Refuses `command` unless the object that it changes has one of `tags`.
    pub(super) fn check_tag(&self, tags: &[String], command: &Command) -> Result<(), CommandRefusal> {
        let (kind, name, tag) = match command {
            Command::ReplaceService { name, .. }
            | Command::Rollback { name }
            | Command::Scale { name, .. }
            | Command::RemoveService { name }
            | Command::Rebalance { service: name, .. }
            | Command::Publish { service: name, .. }
            | Command::Unpublish { service: name, .. } => {
                ("service", name.to_string(), of_service(self.service(name)?))
            }
            Command::RemoveNetwork { name } => ("network", name.to_string(), of_network(self.network(name)?)),
            Command::UpdateNode { node, .. } | Command::RemoveNode { node } => {
                let n = self.node(*node)?;
                let tag = of_node(*node, n.role, n.availability, &n.labels, n.max_tasks);
                ("node", node.to_string(), tag)
            }
            Command::LabelFile { kind, name, .. } | Command::RemoveFile { kind, name } => {
                (kind.noun(), name.clone(), of_file(self.files.get(*kind, name)?))
            }
            Command::UpdateSettings(_) => ("cluster", "self".to_owned(), of_settings(&self.intent.settings)),
            _ => {
                return Err(CommandRefusal::invalid(
                    "this change has no object with an ETag",
                    "send it without If-Match",
                ));
            }
        };
        if tags.contains(&tag) {
            return Ok(());
        }
        Err(CommandRefusal::conflict(
            Cause::new("changed", kind, name),
            format!("the {kind} was changed meanwhile: its ETag is now {tag:?}"),
            "read it again, then repeat the change with its new ETag",
        ))
    }
}

//! Finds the node of a container or of an exec instance.

use std::{collections::BTreeMap, sync::Mutex};

use futures_util::StreamExt;
use model::NodeId;
use netd_swarm::{Error, Result};
use netd_util::IgnorePoison;
use serde_json::Value;

use super::engines::{ASK_TIMEOUT, Engines, Node};
use crate::http::{Request, escape};

/// A full cache starts anew.
const CAPACITY: usize = 1 << 16;
const FULL_ID: usize = 64;
/// The length that `docker ps` prints. Such a prefix counts as unique in the cluster.
const SHORT_ID: usize = 12;

/// A node, and the name or id by which its engine knows the object.
type Location<'a> = (&'a Node, String);

/// A cache of [`Node::remote`] by id. A container never moves.
#[derive(Default)]
pub(super) struct Locations(Mutex<BTreeMap<String, Option<NodeId>>>);

impl Locations {
    /// An id stays with this node or the first that had it, so that another cannot draw its requests by listing it.
    pub(super) fn remember(&self, object: &Value, node: &Node) {
        let mut known = self.0.lock().ignore_poison();
        if known.len() >= CAPACITY {
            known.clear();
        }
        if id_of(object).len() == FULL_ID {
            let home = known.entry(id_of(object).to_owned()).or_insert(node.remote);
            *home = node.remote.and(*home);
        }
    }

    fn recall<'a>(&self, nodes: &'a [Node], name: &str) -> Option<Location<'a>> {
        let mut known = self.0.lock().ignore_poison();
        let (id, home) = known
            .range(name.to_owned()..)
            .next()
            .filter(|(id, _)| is_certain(id, name))?;
        let (id, node) = (id.clone(), nodes.iter().find(|node| node.remote == *home));
        if node.is_none() {
            known.remove(&id);
        }
        Some((node?, id))
    }

    pub(super) async fn locate<'a>(
        &self,
        engines: &'a Engines<'_>,
        kind: &str,
        name: &str,
        method: &str,
    ) -> Result<Location<'a>> {
        if let Some((node, name)) = name.split_once('/') {
            return Ok((engines.find(node)?, name.to_owned()));
        }
        if let Some(location) = self.recall(&engines.nodes, name) {
            return Ok(location);
        }
        let inspect = Request::new("GET", &format!("/{kind}/{}/json", escape(name)));
        let (mut by_name, mut by_prefix, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        // An id of this node needs no other node.
        let (here, others): (Vec<&Node>, _) = engines.nodes.iter().partition(|node| node.remote.is_none());
        let mut answers = engines
            .ask(here, &inspect, ASK_TIMEOUT)
            .chain(engines.ask(others, &inspect, ASK_TIMEOUT));
        while let Some((node, answer)) = answers.next().await {
            match answer {
                Ok(object) => {
                    self.remember(&object, node);
                    let location = (node, id_of(&object).to_owned());
                    if is_certain(&location.1, name) {
                        return Ok(location);
                    }
                    match object["Name"] == format!("/{name}") {
                        true => by_name.push(location),
                        false => by_prefix.push(location),
                    }
                }
                Err(e) if e.status == 404 => {}
                Err(e) if e.status == 400 => return Err(e),
                Err(e) => failures.push(e.message),
            }
        }
        let is_read = method == "GET";
        // The client may mean a container on a silent node. Some nodes never answer, so a name serves for other
        // changes.
        let needs_all_nodes = method == "DELETE" || (!is_read && by_name.is_empty());
        let mut found = if by_name.is_empty() { by_prefix } else { by_name };
        if found.len() > 1 {
            return Err(ambiguous(name, &found));
        }
        if let Some((node, _)) = found.first().filter(|_| needs_all_nodes && !failures.is_empty()) {
            let unsure = not_found(kind, name, &failures, is_read);
            return Err(Error::new(503, format!("{unsure}; try: {}/{name}", node.name)));
        }
        found.pop().ok_or_else(|| not_found(kind, name, &failures, is_read))
    }
}

fn ambiguous(name: &str, found: &[Location<'_>]) -> Error {
    let mut names: Vec<String> = found.iter().map(|(node, _)| format!("{}/{name}", node.name)).collect();
    names.sort();
    Error::invalid(format!("container {name} is ambiguous; try: {}", names.join(" or ")))
}

fn not_found(kind: &str, name: &str, failures: &[String], is_read: bool) -> Error {
    let noun = if kind == "exec" { "exec instance" } else { "container" };
    let unasked = failures.join("; ");
    match failures {
        [] => Error::new(404, format!("No such {noun}: {name}")),
        // `docker inspect` needs 404 to try images and services next.
        _ if is_read => Error::new(404, format!("No such {noun}: {name} (not searched: {unasked})")),
        // `docker rm -f` would take 404 for success.
        _ => Error::new(503, format!("cannot search all nodes for the {noun} {name}: {unasked}")),
    }
}

fn is_certain(id: &str, name: &str) -> bool {
    name.len() >= SHORT_ID && id.starts_with(name)
}

fn id_of(object: &Value) -> &str {
    object["Id"].as_str().or(object["ID"].as_str()).unwrap_or_default()
}

//! Finds the node that has a container or an exec instance.
//!
//! There is no cluster-wide index of containers. Unless the id is cached, every engine is asked to inspect the object.

use std::{collections::BTreeMap, sync::Mutex};

use futures_util::StreamExt;
use model::NodeId;
use netd_swarm::{Error, Result};
use netd_util::{IgnorePoison, shell::Word};
use serde_json::Value;

use super::engines::{ASK_TIMEOUT, Engines, Node};
use crate::http::{Request, escape};

/// The cache is cleared when it has this many entries.
const CACHE_CAPACITY: usize = 1 << 16;
const FULL_ID_LENGTH: usize = 64;
/// The length that `docker ps` prints. Such a prefix counts as unique in the cluster.
const SHORT_ID_LENGTH: usize = 12;

/// A node, and the name or id by which its engine knows the object.
type Location<'a> = (&'a Node, String);

/// A cache from an object's id to its [`Node::remote`]. Entries need no expiry, since a container never moves.
#[derive(Default)]
pub(super) struct Locations(Mutex<BTreeMap<String, Option<NodeId>>>);

impl Locations {
    /// Records that `node` has `object`.
    ///
    /// Only the local node can take over an id that is already cached. Otherwise a node could attract the requests for
    /// another node's container by listing its id.
    pub(super) fn remember(&self, object: &Value, node: &Node) {
        let mut cache = self.0.lock().ignore_poison();
        if cache.len() >= CACHE_CAPACITY {
            cache.clear();
        }

        let id = id_of(object);
        if id.len() == FULL_ID_LENGTH && (node.remote.is_none() || !cache.contains_key(id)) {
            cache.insert(id.to_owned(), node.remote);
        }
    }

    fn find_cached<'a>(&self, nodes: &'a [Node], name: &str) -> Option<Location<'a>> {
        let mut cache = self.0.lock().ignore_poison();
        let (id, owner) = cache
            .range(name.to_owned()..)
            .next()
            .filter(|(id, _)| is_unique_prefix(id, name))?;
        let id = id.clone();

        let Some(node) = nodes.iter().find(|node| node.remote == *owner) else {
            // The node has left the cluster.
            cache.remove(&id);
            return None;
        };
        Some((node, id))
    }

    /// Locates the object `name`, which is an id, a prefix of an id, a name, or `NODE/NAME`.
    ///
    /// `kind` is `containers` or `exec`. `method` is that of the client's request: a change needs more certainty than a
    /// read if some nodes do not answer.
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
        if let Some(location) = self.find_cached(&engines.nodes, name) {
            return Ok(location);
        }

        let inspect = Request::new("GET", &format!("/{kind}/{}/json", escape(name)));
        let mut matches = Matches::default();
        // The local engine is asked first: if it has this id, no other node is contacted.
        let (local, others): (Vec<&Node>, _) = engines.nodes.iter().partition(|node| node.remote.is_none());
        let mut answers =
            engines
                .ask_each(local, &inspect, ASK_TIMEOUT)
                .chain(engines.ask_each(others, &inspect, ASK_TIMEOUT));

        while let Some((node, answer)) = answers.next().await {
            match answer {
                Ok(object) => {
                    self.remember(&object, node);
                    let location = (node, id_of(&object).to_owned());
                    if is_unique_prefix(id_of(&object), name) {
                        return Ok(location);
                    }
                    if object["Name"] == format!("/{name}") {
                        matches.by_name.push(location);
                    } else {
                        matches.by_prefix.push(location);
                    }
                }
                Err(e) if e.status == 404 => {}
                Err(e) if e.status == 400 => return Err(e),
                Err(e) => matches.failures.push(e.message),
            }
        }
        matches.choose(kind, name, method)
    }
}

/// The results of asking every node for an object.
#[derive(Default)]
struct Matches<'a> {
    by_name: Vec<Location<'a>>,
    /// Matches of an id prefix that is too short to count as unique.
    by_prefix: Vec<Location<'a>>,
    /// The errors of the nodes that could not be searched.
    failures: Vec<String>,
}

impl<'a> Matches<'a> {
    /// Returns the only match. A match by name wins over one by prefix.
    fn choose(self, kind: &str, name: &str, method: &str) -> Result<Location<'a>> {
        let Matches {
            by_name,
            by_prefix,
            failures,
        } = self;
        let is_read = method == "GET";
        // The client may mean a container on a node that did not answer.
        let needs_all_nodes = match method {
            "GET" => false,
            // A removal must rule that out.
            "DELETE" => true,
            // Other changes trust an exact name, because some nodes never answer. They do not trust a short prefix.
            _ => by_name.is_empty(),
        };

        let mut found = if by_name.is_empty() { by_prefix } else { by_name };
        if found.len() > 1 {
            return Err(ambiguous(name, &found));
        }
        if needs_all_nodes
            && !failures.is_empty()
            && let Some((node, _)) = found.first()
        {
            let unsure = not_found(kind, name, &failures, is_read);
            return Err(Error::new(
                503,
                format!("{unsure}; try: {}/{}", Word(&node.name), Word(name)),
            ));
        }
        found.pop().ok_or_else(|| not_found(kind, name, &failures, is_read))
    }
}

fn ambiguous(name: &str, found: &[Location<'_>]) -> Error {
    let mut names: Vec<String> = found
        .iter()
        .map(|(node, _)| format!("{}/{}", Word(&node.name), Word(name)))
        .collect();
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

fn is_unique_prefix(id: &str, name: &str) -> bool {
    name.len() >= SHORT_ID_LENGTH && id.starts_with(name)
}

fn id_of(object: &Value) -> &str {
    object["Id"].as_str().or(object["ID"].as_str()).unwrap_or_default()
}

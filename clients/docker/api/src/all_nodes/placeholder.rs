//! A fake container that stands for the containers of a node that gave no list.
//!
//! `docker ps` cannot show a warning, so a row in the list is the only way to tell the user that it is incomplete.

use netd_swarm::Error;
use netd_util::clock::unix_secs;
use serde_json::{Value, json};

use super::engines::{NODE_LABEL, Node};
use crate::http::{Answer, Response};

/// No real container's id or name starts with an underscore.
const ID_PREFIX: &str = "_node";

fn id(node: &Node) -> String {
    format!("{ID_PREFIX}{}", node.remote.map_or(0, |id| id.0))
}

/// Returns the node whose placeholder has the id `name`.
pub(super) fn find<'a>(nodes: &'a [Node], name: &str) -> Option<&'a Node> {
    nodes
        .iter()
        .find(|node| name.starts_with(ID_PREFIX) && id(node) == name)
}

/// Renders the placeholder as an item of `GET /containers/json`.
pub(super) fn row(node: &Node, reason: &str) -> Value {
    json!({
        "Id": id(node),
        "Names": [format!("/{}/*", node.name)],
        "Image": "unknown",
        "ImageID": "",
        "Command": "",
        "Created": unix_secs(),
        "State": "dead",
        "Status": format!("Unknown ({reason})"),
        "Labels": {NODE_LABEL: node.name},
        "Ports": [],
        "Mounts": [],
        "HostConfig": {},
        "NetworkSettings": {"Networks": {}},
    })
}

/// Answers a request for a placeholder. Only an inspection succeeds: docker-py inspects each row of a list, and
/// fails if it cannot.
pub(super) fn answer(node: &Node, is_inspect: bool) -> Answer {
    let reason = format!(
        "{} stands for the containers of node {}, which gave no list; try: docker ps",
        id(node),
        node.name
    );
    if !is_inspect {
        return Err(Error::new(503, reason));
    }

    Ok(Response::ok(&json!({
        "Id": id(node),
        "Name": format!("/{}/*", node.name),
        "State": {"Status": "dead", "Running": false, "Error": reason},
        "Config": {"Labels": {NODE_LABEL: node.name}},
        "HostConfig": {},
        "NetworkSettings": {"Networks": {}, "Ports": {}},
    })))
}

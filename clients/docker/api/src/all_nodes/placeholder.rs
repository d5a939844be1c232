//! A row that stands for the containers of a node without an answer. `docker ps` can show no warning.

use netd_swarm::Error;
use netd_util::clock::unix_secs;
use serde_json::{Value, json};

use super::engines::{NODE_LABEL, Node};
use crate::http::{Answer, Response};

/// No real id or name begins so.
const PREFIX: &str = "_node";

fn id(node: &Node) -> String {
    format!("{PREFIX}{}", node.remote.map_or(0, |id| id.0))
}

pub(super) fn find<'a>(nodes: &'a [Node], name: &str) -> Option<&'a Node> {
    nodes.iter().find(|node| name.starts_with(PREFIX) && id(node) == name)
}

pub(super) fn row(node: &Node, why: &str) -> Value {
    json!({
        "Id": id(node),
        "Names": [format!("/{}/*", node.name)],
        "Image": "unknown",
        "ImageID": "",
        "Command": "",
        "Created": unix_secs(),
        "State": "dead",
        "Status": format!("Unknown ({why})"),
        "Labels": {NODE_LABEL: node.name},
        "Ports": [],
        "Mounts": [],
        "HostConfig": {},
        "NetworkSettings": {"Networks": {}},
    })
}

/// docker-py inspects each row of a list, and fails if it cannot.
pub(super) fn answer(node: &Node, inspects: bool) -> Answer {
    let why = format!(
        "{} stands for the containers of node {}, which gave no list; try: docker ps",
        id(node),
        node.name
    );
    if !inspects {
        return Err(Error::new(503, why));
    }
    Ok(Response::ok(&json!({
        "Id": id(node),
        "Name": format!("/{}/*", node.name),
        "State": {"Status": "dead", "Running": false, "Error": why},
        "Config": {"Labels": {NODE_LABEL: node.name}},
        "HostConfig": {},
        "NetworkSettings": {"Networks": {}, "Ports": {}},
    })))
}

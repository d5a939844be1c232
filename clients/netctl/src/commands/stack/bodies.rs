//! Reads *bodies*, the requests in Swarm's JSON that are made from the files.

use serde_json::Value;

pub(super) fn name_of(body: &Value) -> &str {
    body["Name"].as_str().unwrap_or_default()
}

pub(super) fn image_of(body: &Value) -> &str {
    body["TaskTemplate"]["ContainerSpec"]["Image"]
        .as_str()
        .unwrap_or_default()
}

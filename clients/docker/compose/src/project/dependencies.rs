//! Reads `depends_on`, and sorts a project's services into the order of their deployment.
//!
//! Compose has already added the services of `links` and `volumes_from` to `depends_on`.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::tree::{entries, text};

/// The state that a dependency must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

/// `service` is created or updated only when the service `on` meets the condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    pub service: String,
    pub on: String,
    pub condition: Condition,
    /// Whether an unmet condition is an error. If false, it is only a warning.
    pub required: bool,
    /// Whether `service` restarts when a deployment replaces the tasks of `on`.
    pub restart: bool,
}

/// Collects the dependencies of all services. An optional one on an undefined service is skipped.
pub(super) fn collect(document: &Value) -> Result<Vec<Dependency>> {
    let mut dependencies = Vec::new();
    for (key, service) in entries(&document["services"]) {
        for (other, options) in entries(&service["depends_on"]) {
            let required = options["required"] != false;
            let on = match document["services"].get(other) {
                Some(on) => on,
                None if required => {
                    refuse!("service {key} depends on {other}, which is undefined or in another profile")
                }
                None => continue,
            };

            dependencies.push(Dependency {
                service: text(&service["name"]).to_owned(),
                on: text(&on["name"]).to_owned(),
                condition: match text(&options["condition"]) {
                    "service_healthy" => Condition::Healthy,
                    "service_completed_successfully" => Condition::Completed,
                    _ => Condition::Started,
                },
                required,
                restart: options["restart"] == true,
            });
        }
    }
    Ok(dependencies)
}

/// Returns the keys of the services, each after those that it depends on. Fails on a cycle or a duplicate
/// name.
pub(super) fn deployment_order(document: &Value, dependencies: &[Dependency]) -> Result<Vec<String>> {
    let mut remaining = BTreeMap::new();
    for (key, service) in entries(&document["services"]) {
        if let Some(other) = remaining.insert(text(&service["name"]), key.as_str()) {
            refuse!(
                "the services {other} and {key} would both be named {}; rename one",
                service["name"]
            );
        }
    }

    // Each round takes the services that wait for none of the remaining ones.
    let mut order = Vec::new();
    while !remaining.is_empty() {
        let unmet = dependencies
            .iter()
            .filter(|dependency| remaining.contains_key(dependency.on.as_str()));
        let waits_for: BTreeMap<&str, &str> = unmet
            .map(|dependency| (dependency.service.as_str(), dependency.on.as_str()))
            .collect();
        if waits_for.len() == remaining.len() {
            let keys = Vec::from_iter(find_cycle(&waits_for).into_iter().map(|name| remaining[name]));
            refuse!(
                "dependency cycle detected: {}; remove one of these from depends_on",
                keys.join(" -> ")
            );
        }

        let ready = remaining.extract_if(.., |name, _| !waits_for.contains_key(name));
        order.extend(ready.map(|(_, key)| key.to_owned()));
    }
    Ok(order)
}

/// Returns a cycle, with its first service repeated at the end. Every service in `waits_for` must wait for
/// another one in it.
fn find_cycle<'a>(waits_for: &BTreeMap<&'a str, &'a str>) -> Vec<&'a str> {
    let mut path = Vec::new();
    for name in std::iter::successors(waits_for.keys().next(), |name| waits_for.get(*name)) {
        let first = path.iter().position(|visited| visited == name);
        path.push(*name);
        if let Some(first) = first {
            return path.split_off(first);
        }
    }
    path
}

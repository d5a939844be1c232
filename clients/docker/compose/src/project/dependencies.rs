//! `depends_on`. Compose has added the services of `links` and `volumes_from` to it.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::tree::{entries, text};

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
    /// Otherwise a failure is only a warning.
    pub required: bool,
    /// Whether `service` restarts when a deployment replaces the tasks of `on`.
    pub restart: bool,
}

pub(super) fn of(document: &Value) -> Result<Vec<Dependency>> {
    let mut all = Vec::new();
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
            all.push(Dependency {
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
    Ok(all)
}

/// The keys of the services, each after those that it depends on.
pub(super) fn order(document: &Value, dependencies: &[Dependency]) -> Result<Vec<String>> {
    let mut left = BTreeMap::new();
    for (key, service) in entries(&document["services"]) {
        if let Some(other) = left.insert(text(&service["name"]), key.as_str()) {
            refuse!(
                "the services {other} and {key} would both be named {}; rename one",
                service["name"]
            );
        }
    }
    let mut order = Vec::new();
    while !left.is_empty() {
        let open = dependencies.iter().filter(|d| left.contains_key(d.on.as_str()));
        let waits: BTreeMap<&str, &str> = open.map(|d| (d.service.as_str(), d.on.as_str())).collect();
        if waits.len() == left.len() {
            let keys = Vec::from_iter(cycle(&waits).into_iter().map(|name| left[name]));
            refuse!(
                "dependency cycle detected: {}; remove one of these from depends_on",
                keys.join(" -> ")
            );
        }
        let free = left.extract_if(.., |name, _| !waits.contains_key(name));
        order.extend(free.map(|(_, key)| key.to_owned()));
    }
    Ok(order)
}

/// Follows services that each wait for another, until one comes again.
fn cycle<'a>(waits: &BTreeMap<&'a str, &'a str>) -> Vec<&'a str> {
    let mut path = Vec::new();
    for name in std::iter::successors(waits.keys().next(), |name| waits.get(*name)) {
        let first = path.iter().position(|seen| seen == name);
        path.push(*name);
        if let Some(first) = first {
            return path.split_off(first);
        }
    }
    path
}

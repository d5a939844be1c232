//! Lays one file over another. Both are in long form.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::tree::{entries, integer, is_empty, items, text};
use crate::units;

pub(crate) fn merge(base: &mut Value, over: &Value) {
    for (name, service) in entries(&over["services"]) {
        merge_at(&[], &mut base["services"][name], service);
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (name, definition) in entries(&over[section]) {
            base[section][name] = definition.clone();
        }
    }
}

/// `path` starts inside a service.
fn merge_at(path: &[&str], base: &mut Value, over: &Value) {
    match (path, &mut *base) {
        (_, Value::Null) => *base = over.clone(),
        ([], _) => merge_service(base, over),
        (["labels" | "sysctls" | "ulimits", _] | ["deploy", "labels", _], _) => *base = over.clone(),
        (["environment", _], old) if is_empty(old) => *base = over.clone(),
        (
            [
                "deploy" | "healthcheck",
                ..,
                "replicas" | "parallelism" | "max_attempts" | "retries",
            ],
            _,
        ) => *base = over.clone(),
        (["networks", _], _) if over.is_object() => merge_attachment(base, over),
        _ if is_zero(path, over) => {}
        (["command" | "entrypoint"], _) => *base = over.clone(),
        (["logging"], _) => merge_logging(base, over),
        (_, Value::Array(list)) if over.is_array() => list.extend_from_slice(items(over)),
        (_, Value::Object(_)) if over.is_object() => {
            for (key, value) in entries(over) {
                merge_at(&[path, &[key]].concat(), &mut base[key], value);
            }
        }
        _ => *base = over.clone(),
    }
}

/// Docker's client cannot tell a zero from an absent value, so a zero overrides nothing.
fn is_zero(path: &[&str], value: &Value) -> bool {
    is_empty(value)
        || match path {
            ["deploy", .., "cpus"] => false,
            ["deploy", .., "memory"] => units::bytes(text(value)) == Ok(0),
            ["deploy" | "healthcheck" | "stop_grace_period", ..] => units::nanoseconds(text(value)) == Some(0),
            _ => false,
        }
}

fn merge_service(base: &mut Value, over: &Value) {
    let mut keyed = vec![
        ("ports", "published"),
        ("volumes", "target"),
        ("secrets", "source"),
        ("configs", "source"),
    ];
    keyed.retain(|(list, _)| base[list].is_array());
    for (key, value) in entries(over) {
        if key.starts_with("dns") && is_empty(value) {
            continue;
        }
        merge_at(&[key], &mut base[key], value);
    }
    for (list, key) in keyed {
        let mut last_by_key = BTreeMap::new();
        for item in items(&base[list]) {
            last_by_key.insert((integer(&item[key]).unwrap_or(0), text(&item[key])), item.clone());
        }
        base[list] = last_by_key.into_values().collect();
    }
}

fn merge_attachment(base: &mut Value, over: &Value) {
    base["aliases"] = items(&over["aliases"]).into();
    for (key, address) in entries(over).filter(|(key, _)| key.ends_with("_address")) {
        base[key] = address.clone();
    }
}

fn merge_logging(base: &mut Value, over: &Value) {
    match (text(&base["driver"]), text(&over["driver"])) {
        (_, "") => {}
        ("", driver) => base["driver"] = driver.into(),
        (old, new) if old != new => *base = over.clone(),
        _ => {}
    }
    if let Some(Value::Object(options)) = base.get_mut("options") {
        options.extend(entries(&over["options"]).map(|(key, value)| (key.clone(), value.clone())));
    }
}

//! Merges a stack file into the ones before it, for a deployment with several `--compose-file`.
//!
//! In general, mappings are merged, lists are appended and scalars are replaced. The exceptions reproduce
//! Docker's client. Both documents must have passed [`crate::long_form`].

use std::collections::BTreeMap;

use serde_json::Value;

use crate::tree::{entries, integer, is_empty, items, text};
use crate::units;

/// Merges services key by key. Any other definition is replaced as a whole.
pub(crate) fn merge(base: &mut Value, overrides: &Value) {
    for (name, service) in entries(&overrides["services"]) {
        merge_at(&[], &mut base["services"][name], service);
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (name, definition) in entries(&overrides[section]) {
            base[section][name] = definition.clone();
        }
    }
}

/// Merges one value. `path` holds the keys that lead to it from its service.
fn merge_at(path: &[&str], base: &mut Value, overrides: &Value) {
    match (path, &mut *base) {
        (_, Value::Null) => *base = overrides.clone(),
        ([], _) => merge_service(base, overrides),
        (_, old) if is_replaced_even_by_zero(path, old) => *base = overrides.clone(),
        (["networks", _], _) if overrides.is_object() => merge_attachment(base, overrides),
        _ if is_zero(path, overrides) => {}
        (["command" | "entrypoint"], _) => *base = overrides.clone(),
        (["logging"], _) => merge_logging(base, overrides),
        (_, Value::Array(list)) if overrides.is_array() => list.extend_from_slice(items(overrides)),
        (_, Value::Object(_)) if overrides.is_object() => {
            for (key, value) in entries(overrides) {
                merge_at(&[path, &[key]].concat(), &mut base[key], value);
            }
        }
        _ => *base = overrides.clone(),
    }
}

/// Whether Docker's client replaces `old` with any value. These are the exceptions to [`is_zero`].
fn is_replaced_even_by_zero(path: &[&str], old: &Value) -> bool {
    match path {
        ["labels" | "sysctls" | "ulimits", _] | ["deploy", "labels", _] => true,
        ["environment", _] => is_empty(old),
        ["deploy" | "healthcheck", .., count] => {
            matches!(*count, "replicas" | "parallelism" | "max_attempts" | "retries")
        }
        _ => false,
    }
}

/// Whether the value is empty or zero. Docker's client cannot tell that from an absent value, so it overrides
/// nothing.
fn is_zero(path: &[&str], value: &Value) -> bool {
    is_empty(value)
        || match path {
            ["deploy", .., "cpus"] => false,
            ["deploy", .., "memory"] => units::parse_size(text(value)) == Ok(0),
            ["deploy" | "healthcheck" | "stop_grace_period", ..] => units::duration_nanos(text(value)) == Some(0),
            _ => false,
        }
}

fn merge_service(base: &mut Value, overrides: &Value) {
    // In each of these lists, the named field identifies an item.
    let mut keyed_lists = vec![
        ("ports", "published"),
        ("volumes", "target"),
        ("secrets", "source"),
        ("configs", "source"),
    ];
    // A list that only the later file has is taken as it is.
    keyed_lists.retain(|(list, _)| base[list].is_array());

    for (key, value) in entries(overrides) {
        if key.starts_with("dns") && is_empty(value) {
            continue;
        }
        merge_at(&[key], &mut base[key], value);
    }

    // The lists have been appended. Keep the last item for each key, sorted by that number or string.
    for (list, key) in keyed_lists {
        let mut last_by_key = BTreeMap::new();
        for item in items(&base[list]) {
            last_by_key.insert((integer(&item[key]).unwrap_or(0), text(&item[key])), item.clone());
        }
        base[list] = last_by_key.into_values().collect();
    }
}

/// Merges a service's settings for one network. Aliases are replaced, not appended.
fn merge_attachment(base: &mut Value, overrides: &Value) {
    base["aliases"] = items(&overrides["aliases"]).into();
    for (key, address) in entries(overrides).filter(|(key, _)| key.ends_with("_address")) {
        base[key] = address.clone();
    }
}

/// Merges `logging`. A different driver discards the earlier options.
fn merge_logging(base: &mut Value, overrides: &Value) {
    match (text(&base["driver"]), text(&overrides["driver"])) {
        (_, "") => {}
        ("", driver) => base["driver"] = driver.into(),
        (old, new) if old != new => *base = overrides.clone(),
        _ => {}
    }

    if let Some(Value::Object(options)) = base.get_mut("options") {
        options.extend(entries(&overrides["options"]).map(|(key, value)| (key.clone(), value.clone())));
    }
}

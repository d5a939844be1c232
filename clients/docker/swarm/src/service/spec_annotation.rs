//! Keeps the part of Swarm's specification that netd's lacks: unused fields, spelling, order, explicit defaults.
//!
//! Clients expect to read back exactly what they sent. So the difference between the request and its round trip
//! through `convert` is stored in an annotation of the service.
//!
//! The annotation is a JSON tree with the specification's keys. A leaf is `[FINGERPRINT, VALUE]`: the client's value,
//! and a hash of the converted value that it replaces. If netctl changes the field later, the hash no longer matches,
//! and clients see netctl's value.

use std::collections::BTreeSet;

use model::ServiceSpec;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{convert, wire::Spec};
use crate::derived_id;

const ANNOTATION: &str = "docker.spec";
// The positions within a leaf.
const FINGERPRINT: usize = 0;
const VALUE: usize = 1;

/// Annotates `spec`, so that [`restore`] returns `swarm`.
pub(super) fn store(name: &str, spec: &mut ServiceSpec, swarm: &Spec) {
    // The ports of ranges are left out. Recording their order alone could exceed the size limit of an annotation.
    let mut swarm = swarm.clone();
    convert::remove_ranges(&mut swarm, &spec.port_ranges);

    match difference(&json!(convert::to_swarm(name, spec)), &json!(swarm)) {
        Some(tree) => spec.annotations.insert(ANNOTATION.into(), tree.to_string()),
        None => spec.annotations.remove(ANNOTATION),
    };
}

/// Returns the specification as the client sent it. Ignores a damaged annotation, which any client of netd could write.
pub(super) fn restore(name: &str, spec: &ServiceSpec) -> Spec {
    let mut swarm = restore_without_ranges(name, spec);
    convert::add_ranges(&mut swarm, &spec.port_ranges);
    swarm
}

/// Like [`restore`], but does not expand port ranges.
pub(super) fn restore_without_ranges(name: &str, spec: &ServiceSpec) -> Spec {
    let converted = convert::to_swarm(name, spec);
    let restored = read_tree(spec).and_then(|tree| {
        let mut swarm = json!(converted);
        apply_tree(&mut swarm, tree);
        Spec::deserialize(swarm).ok()
    });
    restored.unwrap_or(converted)
}

/// Returns the service's name as it was typed, if it has capitals.
pub(super) fn spelling(name: &str, spec: &ServiceSpec) -> Option<String> {
    read_tree(spec)?["Name"][VALUE]
        .as_str()
        .filter(|typed| typed.eq_ignore_ascii_case(name))
        .map(str::to_owned)
}

fn read_tree(spec: &ServiceSpec) -> Option<Value> {
    serde_json::from_str(spec.annotations.get(ANNOTATION)?).ok()
}

fn fingerprint(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        _ => format!("{:.10}", derived_id(&[&value.to_string()])),
    }
}

/// Returns the tree that turns `converted` into `wanted`, or `None` if they are equal.
fn difference(converted: &Value, wanted: &Value) -> Option<Value> {
    match (converted, wanted) {
        _ if converted == wanted => None,
        (Value::Object(converted_fields), Value::Object(wanted_fields)) => {
            let keys: BTreeSet<_> = converted_fields.keys().chain(wanted_fields.keys()).collect();
            let branch = |key: &String| Some((key.clone(), difference(&converted[key], &wanted[key])?));
            Some(Map::from_iter(keys.into_iter().filter_map(branch)).into())
        }
        _ => Some(json!([fingerprint(converted), wanted])),
    }
}

fn apply_tree(target: &mut Value, tree: Value) {
    match (target, tree) {
        (Value::Object(fields), Value::Object(branches)) => {
            for (key, branch) in branches {
                apply_tree(fields.entry(key).or_insert(Value::Null), branch);
            }
            fields.retain(|_, value| !value.is_null());
        }
        (target, leaf) if leaf[FINGERPRINT] == fingerprint(target) => target.clone_from(&leaf[VALUE]),
        _ => {}
    }
}

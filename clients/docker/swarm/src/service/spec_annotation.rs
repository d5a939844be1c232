//! Keeps the part of Swarm's specification that netd's lacks: unused fields, spelling, order, explicit defaults.
//!
//! The annotation is a tree with the specification's keys. A leaf is `[FINGERPRINT, VALUE]`. The value replaces the one
//! converted from netd's fields, but only while that has the fingerprint. So a change by netctl wins.

use std::collections::BTreeSet;

use model::ServiceSpec;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{convert, wire::Spec};
use crate::derived_id;

const ANNOTATION: &str = "docker.spec";

/// Annotates `spec`, so that [`restore`] returns `swarm`.
pub(super) fn store(name: &str, spec: &mut ServiceSpec, swarm: &Spec) {
    // Their order alone could outgrow the annotation.
    let mut swarm = swarm.clone();
    convert::remove_ranges(&mut swarm, &spec.fields.port_ranges);
    match difference(&json!(convert::to_swarm(name, spec)), &json!(swarm)) {
        Some(tree) => spec.annotations.insert(ANNOTATION.into(), tree.to_string()),
        None => spec.annotations.remove(ANNOTATION),
    };
}

/// Ignores a damaged annotation, which any client of netd could write.
pub(super) fn restore(name: &str, spec: &ServiceSpec) -> Spec {
    let mut swarm = restore_without_ranges(name, spec);
    convert::add_ranges(&mut swarm, &spec.fields.port_ranges);
    swarm
}

pub(super) fn restore_without_ranges(name: &str, spec: &ServiceSpec) -> Spec {
    let converted = convert::to_swarm(name, spec);
    let restored = tree(spec).and_then(|tree| {
        let mut swarm = json!(converted);
        apply(&mut swarm, tree);
        Spec::deserialize(swarm).ok()
    });
    restored.unwrap_or(converted)
}

/// The name as it was typed, if it has capitals.
pub(super) fn spelling(name: &str, spec: &ServiceSpec) -> Option<String> {
    tree(spec)?["Name"][1]
        .as_str()
        .filter(|typed| typed.eq_ignore_ascii_case(name))
        .map(str::to_owned)
}

fn tree(spec: &ServiceSpec) -> Option<Value> {
    serde_json::from_str(spec.annotations.get(ANNOTATION)?).ok()
}

fn fingerprint(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        _ => format!("{:.10}", derived_id(&[&value.to_string()])),
    }
}

fn difference(converted: &Value, wanted: &Value) -> Option<Value> {
    match (converted, wanted) {
        _ if converted == wanted => None,
        (Value::Object(one), Value::Object(other)) => {
            let keys: BTreeSet<_> = one.keys().chain(other.keys()).collect();
            let branch = |key: &String| Some((key.clone(), difference(&converted[key], &wanted[key])?));
            Some(Map::from_iter(keys.into_iter().filter_map(branch)).into())
        }
        _ => Some(json!([fingerprint(converted), wanted])),
    }
}

fn apply(target: &mut Value, tree: Value) {
    match (target, tree) {
        (Value::Object(fields), Value::Object(branches)) => {
            for (key, branch) in branches {
                apply(fields.entry(key).or_insert(Value::Null), branch);
            }
            fields.retain(|_, value| !value.is_null());
        }
        (target, leaf) if leaf[0] == fingerprint(target) => target.clone_from(&leaf[1]),
        _ => {}
    }
}

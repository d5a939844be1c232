//! Notices that a request's JSON asks for `stop-first`, so that the setting `site-update-order` does not override it.
//!
//! `stop-first` is also the default. A client that serialises a typed specification, or sends back what it has read,
//! writes all keys of `update` and `rollback`, so its `order` says nothing; such a client sets `update_stops_first`
//! itself. An object with only some of the keys has been written on purpose.

use model::ServiceSpec;
use serde_json::Value;

/// The keys of `update` and `rollback` that all typed clients write. Never add one.
const SERIALISED_KEYS: [&str; 6] = [
    "parallelism",
    "delay_ms",
    "order",
    "monitor_ms",
    "max_failure_permille",
    "failure_action",
];

/// Sets the fields of `spec` for the orders that `sent`, a specification or a patch, names.
pub(super) fn record(sent: &Value, spec: &mut ServiceSpec) {
    spec.update_stops_first |= names_stop_first(&sent["update"]);
    spec.rollback_stops_first |= names_stop_first(&sent["rollback"]);
}

/// Like [`record`], for a creation. `stored` is the service that an earlier, perhaps identical request has created.
pub(super) fn record_at_creation(sent: &Value, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
    // A stored service may lack these fields, and a repeat of its request must still find it unchanged.
    if stored.is_none_or(|stored| stored.update_stops_first || stored.rollback_stops_first) {
        record(sent, spec);
    }
}

fn names_stop_first(rules: &Value) -> bool {
    rules["order"] == "stop-first" && SERIALISED_KEYS.iter().any(|key| rules.get(key).is_none())
}

#[cfg(test)]
mod tests {
    use model::spec::RollingUpdate;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_serialised_default_names_no_order() {
        assert!(names_stop_first(&json!({"order": "stop-first", "parallelism": 2})));
        for unnamed in [json!(RollingUpdate::default()), json!({"parallelism": 2}), Value::Null] {
            assert!(!names_stop_first(&unnamed), "{unnamed}");
        }
    }
}

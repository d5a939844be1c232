//! A service's specification as the JSON that clients read and send.

use std::collections::BTreeSet;

use model::{ApiError, Code, Name, ServiceSpec};
use serde_json::{Value, json};

/// A specification as clients read it.
pub(super) fn to_client_json(spec: &ServiceSpec) -> Value {
    let mut spec = spec.clone();
    spec.unmark();
    json!(spec)
}

/// Refuses to create a service that is `stored` with another specification, and names the fields that differ.
///
/// It leaves out their values, which may be passwords.
pub(super) fn refuse_differences(name: &Name, stored: &ServiceSpec, requested: &ServiceSpec) -> Result<(), ApiError> {
    let (stored, mut requested) = (to_client_json(stored), to_client_json(requested));
    if requested["networks"] == json!([]) {
        requested["networks"] = json!(["default"]);
    }
    let fields = [&stored, &requested].into_iter().filter_map(Value::as_object).flatten();
    let keys = fields.map(|(key, _)| key.as_str());
    let differing = BTreeSet::from_iter(keys.filter(|key| stored[key] != requested[key]));
    if differing.is_empty() {
        return Ok(());
    }

    let differing = Vec::from_iter(differing).join(", ");
    let message = format!("the service {name} exists already, and differs in: {differing}");
    let hint = format!("use PATCH /v1/services/{name}?create=true, which keeps the fields that you leave out");
    Err(ApiError::new(Code::Conflict, message, hint)
        .because("exists")
        .about("service", name))
}

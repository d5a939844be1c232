//! Converts a stack's secrets and configs, and each service's references to them, into the JSON of Docker's
//! API.
//!
//! The two kinds have the same shape, so both are called *files* here.

use std::collections::BTreeSet;
use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::Namespace;
use crate::paths;
use crate::tree::{entries, integer, is_empty, items, omit_empty, text, text_or};

/// Readable by everyone, as in Docker.
const DEFAULT_MODE: i64 = 0o444;

/// Builds a create request for each entry of `section` (`secrets` or `configs`) that is not external.
pub(crate) fn create_bodies(namespace: Namespace, section: &str) -> Result<Vec<Value>> {
    let managed = entries(&namespace.document[section]).filter(|(_, file)| file["external"] != true);
    managed.map(|(key, file)| create_body(namespace, key, file)).collect()
}

fn create_body(namespace: Namespace, key: &str, file: &Value) -> Result<Value> {
    let mut body = json!({
        "Name": namespace.name(key, file),
        "Labels": namespace.labels(file),
        "Templating": omit_empty(json!({"Name": file["template_driver"]})),
    });
    if let Some(content) = file["content"].as_str() {
        body["Data"] = STANDARD.encode(content).into();
    } else if is_empty(&file["driver"]) {
        body["Data"] = STANDARD.encode(paths::read(Path::new(text(&file["file"])))?).into();
    } else {
        body["Driver"] = omit_empty(json!({"Name": file["driver"], "Options": file["driver_opts"]}));
    }
    Ok(omit_empty(body))
}

/// Builds the service's list of secret or config references, sorted by name. `prefix` is `Secret` or
/// `Config`. The ids are empty, because the objects may not exist yet.
pub(crate) fn references(namespace: Namespace, prefix: &str, service: &Value) -> Result<Vec<Value>> {
    let kind = prefix.to_lowercase();
    let name_key = format!("{prefix}Name");
    let id_key = format!("{prefix}ID");

    let mut targets = BTreeSet::new();
    let mut references = Vec::new();
    for reference in items(&service[format!("{kind}s")]) {
        let source = text(&reference["source"]);
        let (name, _) = namespace.find(&kind, source)?;
        let target = text_or(&reference["target"], source);
        if !targets.insert(target) {
            refuse!("duplicate {kind} target for {name} not allowed");
        }

        let file = json!({
            "Name": target,
            "UID": text_or(&reference["uid"], "0"),
            "GID": text_or(&reference["gid"], "0"),
            "Mode": integer(&reference["mode"]).unwrap_or(DEFAULT_MODE),
        });
        references.push(json!({"File": file, &name_key: name, &id_key: ""}));
    }

    // A credential spec is a config for the runtime, which is not mounted as a file.
    let credentials = text(&service["credential_spec"]["config"]);
    if kind == "config" && !credentials.is_empty() {
        let (name, _) = namespace.find(&kind, credentials)?;
        references.push(json!({"Runtime": {}, &name_key: name, &id_key: ""}));
    }

    references.sort_by(|a, b| text(&a[&name_key]).cmp(text(&b[&name_key])));
    Ok(references)
}

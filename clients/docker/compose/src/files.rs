//! Secrets and configs, and a service's references to them.

use std::collections::BTreeSet;
use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::Namespace;
use crate::paths;
use crate::tree::{entries, integer, is_empty, items, omit_empty, text, text_or};

/// The bodies of the `secrets` or `configs` that are not external.
pub(crate) fn bodies(namespace: Namespace, section: &str) -> Result<Vec<Value>> {
    let own = entries(&namespace.document[section]).filter(|(_, file)| file["external"] != true);
    own.map(|(key, file)| body(namespace, key, file)).collect()
}

fn body(namespace: Namespace, key: &str, file: &Value) -> Result<Value> {
    let mut body = json!({
        "Name": namespace.name(key, file),
        "Labels": namespace.labels(file),
        "Templating": omit_empty(&[], json!({"Name": file["template_driver"]})),
    });
    if let Some(content) = file["content"].as_str() {
        body["Data"] = STANDARD.encode(content).into();
    } else if is_empty(&file["driver"]) {
        body["Data"] = STANDARD.encode(paths::read(Path::new(text(&file["file"])))?).into();
    } else {
        body["Driver"] = omit_empty(&[], json!({"Name": file["driver"], "Options": file["driver_opts"]}));
    }
    Ok(omit_empty(&[], body))
}

/// `prefix` is `Secret` or `Config`.
pub(crate) fn references(namespace: Namespace, prefix: &str, service: &Value) -> Result<Vec<Value>> {
    let kind = prefix.to_lowercase();
    let (name_key, id_key) = (format!("{prefix}Name"), format!("{prefix}ID"));
    let mut targets = BTreeSet::new();
    let mut all = Vec::new();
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
            "Mode": integer(&reference["mode"]).unwrap_or(0o444),
        });
        all.push(json!({"File": file, &name_key: name, &id_key: ""}));
    }
    let credentials = text(&service["credential_spec"]["config"]);
    if kind == "config" && !credentials.is_empty() {
        all.push(json!({"Runtime": {}, &name_key: namespace.find(&kind, credentials)?.0, &id_key: ""}));
    }
    all.sort_by(|a, b| text(&a[&name_key]).cmp(text(&b[&name_key])));
    Ok(all)
}

//! Secrets and configs from variables, folders and empty files, and the modes of their files.

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::interpolation::Variables;
use crate::tree::{entries, entries_mut, items_mut, push, text, text_or};
use crate::units;

pub(super) fn rewrite(document: &mut Value, variables: &Variables) -> Result<()> {
    for (section, base) in [("secrets", "/run/secrets"), ("configs", "/")] {
        bind_folders(document, section, Path::new(base));
        for (key, file) in entries_mut(document, section) {
            let Some(name) = file["environment"].as_str() else {
                continue;
            };
            match variables.get(name).filter(|value| !value.is_empty()) {
                Some(value) => file["content"] = value.as_str().into(),
                None => refuse!("{section}.{key}: the variable {name} is unset or empty; export it for netctl"),
            }
        }
        for (key, service) in entries_mut(document, "services") {
            for reference in items_mut(service, section) {
                if let Some(mode) = reference["mode"].as_str() {
                    let mode = units::file_mode(mode).map_err(|e| e.within(format!("services.{key}.{section}")))?;
                    reference["mode"] = mode.into();
                }
            }
        }
    }
    Ok(())
}

/// Compose mounts each `file` as a bind, so it takes a folder too. Relative targets are below `base`.
fn bind_folders(document: &mut Value, section: &str, base: &Path) {
    let all = document[section].clone();
    for (key, folder) in entries(&all).filter(|(_, file)| Path::new(text(&file["file"])).is_dir()) {
        if let Some(files) = document[section].as_object_mut() {
            files.remove(key);
        }
        for (_, service) in entries_mut(document, "services") {
            let Some(Value::Array(references)) = service.get_mut(section) else {
                continue;
            };
            for reference in Vec::from_iter(references.extract_if(.., |reference| reference["source"] == *key)) {
                let target = base.join(text_or(&reference["target"], key));
                let bind = json!({"type": "bind", "source": folder["file"], "target": target, "read_only": true});
                push(&mut service["volumes"], bind);
            }
        }
    }
}

/// Swarm's API refuses an empty file, but takes a template that yields one.
pub(super) fn complete(body: &mut Value) {
    if body["Data"].is_null() && body["Driver"].is_null() {
        body["Data"] = STANDARD.encode(r#"{{""}}"#).into();
        body["Templating"] = json!({"Name": "golang"});
    }
}

//! Converts the secrets and configs that Compose allows and stack files do not: those from an environment
//! variable, a directory or an empty file.

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::interpolation::Variables;
use crate::tree::{entries, entries_mut, items_mut, push, text, text_or};
use crate::units;

/// Rewrites all secrets and configs, and the references to them, into the form of a stack file.
pub(super) fn rewrite(document: &mut Value, variables: &Variables) -> Result<()> {
    for (section, base) in [("secrets", "/run/secrets"), ("configs", "/")] {
        replace_directories_with_binds(document, section, Path::new(base));
        inline_variables(document, section, variables)?;
        parse_modes(document, section)?;
    }
    Ok(())
}

/// Gives each definition with `environment` the value of that variable as its content.
fn inline_variables(document: &mut Value, section: &str, variables: &Variables) -> Result<()> {
    for (key, file) in entries_mut(document, section) {
        let Some(name) = file["environment"].as_str() else {
            continue;
        };
        match variables.get(name).filter(|value| !value.is_empty()) {
            Some(value) => file["content"] = value.as_str().into(),
            None => refuse!("{section}.{key}: the variable {name} is unset or empty; export it for netctl"),
        }
    }
    Ok(())
}

/// Turns file modes that Compose has printed as octal strings into numbers.
fn parse_modes(document: &mut Value, section: &str) -> Result<()> {
    for (key, service) in entries_mut(document, "services") {
        for reference in items_mut(service, section) {
            if let Some(mode) = reference["mode"].as_str() {
                let mode = units::parse_file_mode(mode).map_err(|e| e.context(format!("services.{key}.{section}")))?;
                reference["mode"] = mode.into();
            }
        }
    }
    Ok(())
}

/// Replaces each definition whose `file` is a directory with read-only bind mounts. Compose accepts a
/// directory because it mounts every `file` that way. Relative targets are below `base`.
fn replace_directories_with_binds(document: &mut Value, section: &str, base: &Path) {
    let definitions = document[section].clone();
    for (key, directory) in entries(&definitions).filter(|(_, file)| Path::new(text(&file["file"])).is_dir()) {
        if let Some(files) = document[section].as_object_mut() {
            files.remove(key);
        }

        for (_, service) in entries_mut(document, "services") {
            let Some(Value::Array(references)) = service.get_mut(section) else {
                continue;
            };
            for reference in Vec::from_iter(references.extract_if(.., |reference| reference["source"] == *key)) {
                let target = base.join(text_or(&reference["target"], key));
                let bind = json!({"type": "bind", "source": directory["file"], "target": target, "read_only": true});
                push(&mut service["volumes"], bind);
            }
        }
    }
}

/// Gives an empty secret or config a template that yields nothing, because Swarm's API refuses empty data.
pub(super) fn complete(body: &mut Value) {
    if body["Data"].is_null() && body["Driver"].is_null() {
        body["Data"] = STANDARD.encode(r#"{{""}}"#).into();
        body["Templating"] = json!({"Name": "golang"});
    }
}

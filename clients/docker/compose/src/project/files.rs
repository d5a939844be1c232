//! Secrets and configs from variables, and the modes of their files.

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::interpolation::Variables;
use crate::tree::{entries_mut, items_mut};
use crate::units;

pub(super) fn rewrite(document: &mut Value, variables: &Variables) -> Result<()> {
    for section in ["secrets", "configs"] {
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

//! Keys of a service that a stack file has under `deploy`.

use serde_json::{Value, json};

use crate::error::Result;
use crate::namespace::SLOW_START_LABEL;
use crate::tree::{integer, is_empty, printed, push, text, text_or};
use crate::units;

/// The kernel's default, in µs.
const CPU_PERIOD: i64 = 100_000;

pub(super) fn rewrite(key: &str, service: &mut Value, is_job: bool, notes: &mut Vec<String>) -> Result<()> {
    let mut deploy = service["deploy"].take();
    if deploy["replicas"].is_null() {
        deploy["replicas"] = service["scale"].clone();
    }
    // Compose never kills a container for its health, so a first start may take any time.
    if deploy["labels"][SLOW_START_LABEL].is_null() {
        // An update could never fail otherwise.
        let is_slow = deploy["update_config"]["failure_action"].is_null().to_string();
        deploy["labels"][SLOW_START_LABEL] = text_or(&service["labels"][SLOW_START_LABEL], &is_slow).into();
    }
    if is_job {
        let mode = text_or(&deploy["mode"], "replicated").trim_end_matches("-job");
        deploy["mode"] = format!("{mode}-job").into();
        if !deploy["update_config"].take().is_null() {
            notes.push(format!("services.{key}.deploy.update_config has no effect on a job"));
        }
    }
    if deploy["restart_policy"].is_null() {
        match (text(&service["restart"]), is_job) {
            ("no", _) | ("", true) => deploy["restart_policy"] = json!({"condition": "none"}),
            // A command that is meant to end stays ended, and a server outlives its node.
            ("", false) => deploy["restart_policy"] = json!({"condition": "on-failure"}),
            _ => {}
        }
    }
    // Compose also takes the words of `restart` here.
    match text(&deploy["restart_policy"]["condition"]) {
        "always" | "unless-stopped" => deploy["restart_policy"]["condition"] = "any".into(),
        "no" => deploy["restart_policy"]["condition"] = "none".into(),
        _ => {}
    }
    match architecture(text(&service["platform"])) {
        Some(arch) => push(
            &mut deploy["placement"]["constraints"],
            format!("node.platform.arch=={arch}"),
        ),
        None if is_empty(&service["platform"]) => {}
        None => notes.push(format!("services.{key}.platform has no effect")),
    }
    resources(service, &mut deploy["resources"])?;
    service["deploy"] = deploy;
    Ok(())
}

fn architecture(platform: &str) -> Option<&'static str> {
    platform.split('/').find_map(|part| match part {
        "amd64" | "x86_64" => Some("x86_64"),
        "arm64" | "aarch64" => Some("aarch64"),
        _ => None,
    })
}

fn resources(service: &Value, resources: &mut Value) -> Result<()> {
    let period = integer(&service["cpu_period"])
        .filter(|period| *period > 0)
        .unwrap_or(CPU_PERIOD);
    let quota = json!(service["cpu_quota"].as_f64().map(|quota| quota / period as f64));
    for (kind, key, fallback) in [
        ("limits", "cpus", service.get("cpus").unwrap_or(&quota)),
        ("limits", "memory", &service["mem_limit"]),
        ("limits", "pids", &service["pids_limit"]),
        ("reservations", "cpus", &Value::Null),
        ("reservations", "memory", &service["mem_reservation"]),
    ] {
        let amount = resources[kind].get(key).unwrap_or(fallback).clone();
        resources[kind][key] = match (key, printed(&amount)) {
            _ if amount.is_null() => continue,
            // No limit.
            (_, number) if number.starts_with('-') => Value::Null,
            ("cpus", number) => format!("{:.3}", units::float(&number).map_err(|e| e.within(key))?).into(),
            ("memory", number) => number.into(),
            _ => amount,
        };
    }
    Ok(())
}

//! Moves a Compose service's scale, restart policy, platform and resource limits under `deploy`, where a
//! stack file has them. A value that is already under `deploy` wins.

use serde_json::{Value, json};

use crate::error::Result;
use crate::namespace::SLOW_START_LABEL;
use crate::tree::{integer, is_empty, push, scalar_to_string, text, text_or};
use crate::units;

/// The kernel's default, in µs.
const DEFAULT_CPU_PERIOD_US: i64 = 100_000;

/// Rewrites the service named `key`. `is_job` says that another service waits for it to complete.
pub(super) fn rewrite(key: &str, service: &mut Value, is_job: bool, notes: &mut Vec<String>) -> Result<()> {
    let mut deploy = service["deploy"].take();
    if deploy["replicas"].is_null() {
        deploy["replicas"] = service["scale"].clone();
    }

    default_to_slow_start(service, &mut deploy);

    if is_job {
        let mode = text_or(&deploy["mode"], "replicated").trim_end_matches("-job");
        deploy["mode"] = format!("{mode}-job").into();
        if !deploy["update_config"].take().is_null() {
            notes.push(format!("services.{key}.deploy.update_config has no effect on a job"));
        }
    }

    rewrite_restart_policy(service, &mut deploy, is_job);

    match architecture(text(&service["platform"])) {
        Some(arch) => push(
            &mut deploy["placement"]["constraints"],
            format!("node.platform.arch=={arch}"),
        ),
        None if is_empty(&service["platform"]) => {}
        None => notes.push(format!("services.{key}.platform has no effect")),
    }

    rewrite_resources(service, &mut deploy["resources"])?;
    service["deploy"] = deploy;
    Ok(())
}

/// Sets the label that lets a task fail its health check until its first success, unless the file sets it.
///
/// Compose never kills a container for its health, so a first start may take any time. A service with a
/// `failure_action` is the exception: with a slow start, its update could never fail.
fn default_to_slow_start(service: &Value, deploy: &mut Value) {
    if deploy["labels"][SLOW_START_LABEL].is_null() {
        let default = if deploy["update_config"]["failure_action"].is_null() {
            "true"
        } else {
            "false"
        };
        deploy["labels"][SLOW_START_LABEL] = text_or(&service["labels"][SLOW_START_LABEL], default).into();
    }
}

/// Covers the values of `restart` that mean something else in a stack file, where both `no` and an absent key give
/// Swarm's default of always restarting.
fn rewrite_restart_policy(service: &Value, deploy: &mut Value, is_job: bool) {
    if deploy["restart_policy"].is_null() {
        match (text(&service["restart"]), is_job) {
            ("no", _) | ("", true) => deploy["restart_policy"] = json!({"condition": "none"}),
            // A command that exits successfully is not restarted, but a server is replaced if its node fails.
            ("", false) => deploy["restart_policy"] = json!({"condition": "on-failure"}),
            _ => {}
        }
    }

    // Compose also accepts the values of `restart` as a condition.
    match text(&deploy["restart_policy"]["condition"]) {
        "always" | "unless-stopped" => deploy["restart_policy"]["condition"] = "any".into(),
        "no" => deploy["restart_policy"]["condition"] = "none".into(),
        _ => {}
    }
}

/// Returns the architecture of a platform such as `linux/amd64`, as nodes report it.
fn architecture(platform: &str) -> Option<&'static str> {
    platform.split('/').find_map(|part| match part {
        "amd64" | "x86_64" => Some("x86_64"),
        "arm64" | "aarch64" => Some("aarch64"),
        _ => None,
    })
}

/// Fills `deploy.resources` from the service-level keys, and writes each amount with the type that a stack
/// file has.
fn rewrite_resources(service: &Value, resources: &mut Value) -> Result<()> {
    let period = integer(&service["cpu_period"])
        .filter(|period| *period > 0)
        .unwrap_or(DEFAULT_CPU_PERIOD_US);
    let quota = json!(service["cpu_quota"].as_f64().map(|quota| quota / period as f64));

    for (kind, key, fallback) in [
        ("limits", "cpus", service.get("cpus").unwrap_or(&quota)),
        ("limits", "memory", &service["mem_limit"]),
        ("limits", "pids", &service["pids_limit"]),
        ("reservations", "cpus", &Value::Null),
        ("reservations", "memory", &service["mem_reservation"]),
    ] {
        let amount = resources[kind].get(key).unwrap_or(fallback).clone();
        if amount.is_null() {
            continue;
        }
        resources[kind][key] = match (key, scalar_to_string(&amount)) {
            // A negative amount means no limit.
            (_, number) if number.starts_with('-') => Value::Null,
            ("cpus", number) => format!("{:.3}", units::parse_float(&number).map_err(|e| e.context(key))?).into(),
            ("memory", number) => number.into(),
            _ => amount,
        };
    }
    Ok(())
}

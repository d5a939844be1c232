//! Applies Swarm's defaults to a service's specification.
//!
//! Swarm stores some defaults with the service ([`normalize`]). It shows the others only to a client that asks for
//! them ([`insert_defaults`]).

use serde_json::{Value, json};

use super::wire::{RestartPolicy, Spec, UpdateConfig};
use crate::json::is_default;

const SECOND_NS: i64 = 1_000_000_000;
pub(super) const STOP_GRACE_NS: i64 = 10 * SECOND_NS;
pub(super) const RESTART_DELAY_NS: i64 = 5 * SECOND_NS;
pub(super) const MONITOR_NS: i64 = 5 * SECOND_NS;

pub(super) fn restart_policy() -> RestartPolicy {
    RestartPolicy {
        condition: "any".into(),
        delay: Some(RESTART_DELAY_NS),
        ..RestartPolicy::default()
    }
}

pub(super) fn update_config() -> UpdateConfig {
    UpdateConfig {
        parallelism: 1,
        failure_action: "pause".into(),
        monitor: MONITOR_NS,
        order: "stop-first".into(),
        ..UpdateConfig::default()
    }
}

/// Turns a request into the form that Swarm stores.
pub(super) fn normalize(spec: &mut Spec) {
    let task = &mut spec.task_template;
    // Before API 1.25, the networks were a field of the service instead of its task template.
    let networks = std::mem::take(&mut spec.networks);
    if task.networks.is_empty() {
        task.networks = networks;
    }

    normalize_keyword(&mut task.runtime, "container");
    normalize_keyword(&mut task.container_spec.isolation, "default");
    for mount in &mut task.container_spec.mounts {
        normalize_keyword(&mut mount.kind, "bind");
    }
    if let Some(restart) = &mut task.restart_policy {
        normalize_keyword(&mut restart.condition, "any");
    }

    for config in spec.update_config.iter_mut().chain(&mut spec.rollback_config) {
        normalize_keyword(&mut config.failure_action, "pause");
        normalize_keyword(&mut config.order, "stop-first");
    }
    if let Some(endpoint) = &mut spec.endpoint_spec {
        normalize_keyword(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            normalize_keyword(&mut port.protocol, "tcp");
            normalize_keyword(&mut port.publish_mode, "ingress");
        }
    }

    if is_default(&spec.mode) || spec.mode.replicated.is_some() {
        spec.mode.replicated.get_or_insert_default().replicas.get_or_insert(1);
    }
    if let Some(job) = &mut spec.mode.replicated_job {
        let max_concurrent = *job.max_concurrent.get_or_insert(1);
        job.total_completions.get_or_insert(max_concurrent);
    }
}

/// Lower-cases a keyword, and replaces an empty one with `default`.
fn normalize_keyword(word: &mut String, default: &str) {
    word.make_ascii_lowercase();
    if word.is_empty() {
        word.push_str(default);
    }
}

/// Completes a rendered service for `insertDefaults=true`.
pub fn insert_defaults(service: &mut Value) {
    let task = json!({
        "ContainerSpec": {"StopGracePeriod": STOP_GRACE_NS, "DNSConfig": {}},
        "Resources": {},
        "RestartPolicy": restart_policy(),
        "Placement": {},
    });
    let spec = json!({"TaskTemplate": task, "UpdateConfig": update_config(), "RollbackConfig": update_config()});
    fill_missing(&mut service["Spec"], spec);
}

fn fill_missing(target: &mut Value, defaults: Value) {
    if target.is_null() {
        *target = defaults;
    } else if let Value::Object(fields) = defaults {
        for (key, value) in fields {
            fill_missing(&mut target[key], value);
        }
    }
}

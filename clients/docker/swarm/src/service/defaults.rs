//! Swarm's defaults: those that it stores, and those that it shows only on request.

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
    // Their place before API 1.25.
    let networks = std::mem::take(&mut spec.networks);
    if task.networks.is_empty() {
        task.networks = networks;
    }
    word(&mut task.runtime, "container");
    word(&mut task.container_spec.isolation, "default");
    for mount in &mut task.container_spec.mounts {
        word(&mut mount.kind, "bind");
    }
    if let Some(restart) = &mut task.restart_policy {
        word(&mut restart.condition, "any");
    }
    for config in spec.update_config.iter_mut().chain(&mut spec.rollback_config) {
        word(&mut config.failure_action, "pause");
        word(&mut config.order, "stop-first");
    }
    if let Some(endpoint) = &mut spec.endpoint_spec {
        word(&mut endpoint.mode, "vip");
        for port in &mut endpoint.ports {
            word(&mut port.protocol, "tcp");
            word(&mut port.publish_mode, "ingress");
        }
    }
    if is_default(&spec.mode) || spec.mode.replicated.is_some() {
        spec.mode.replicated.get_or_insert_default().replicas.get_or_insert(1);
    }
    if let Some(job) = &mut spec.mode.replicated_job {
        job.total_completions
            .get_or_insert(*job.max_concurrent.get_or_insert(1));
    }
}

fn word(word: &mut String, default: &str) {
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
    fill(&mut service["Spec"], spec);
}

fn fill(target: &mut Value, defaults: Value) {
    match defaults {
        _ if target.is_null() => *target = defaults,
        Value::Object(fields) => fields
            .into_iter()
            .for_each(|(key, value)| fill(&mut target[key], value)),
        _ => {}
    }
}

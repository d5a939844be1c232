//! Converts the keys under a service's `deploy` into the matching parts of Swarm's `ServiceSpec`.

use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::tree::{if_present, integer, items, omit_empty, omit_empty_except, text, text_or};
use crate::units::{self, duration_nanos};

/// Builds the `Mode`: replicated or global, and a service or a job.
pub(super) fn mode(deploy: &Value) -> Result<Value> {
    let mode = text_or(&deploy["mode"], "replicated");
    Ok(match (mode, integer(&deploy["replicas"])) {
        ("replicated", None) => json!({"Replicated": {}}),
        ("replicated", Some(count)) => json!({"Replicated": {"Replicas": count}}),
        ("replicated-job", None) => json!({"ReplicatedJob": {}}),
        ("replicated-job", Some(count)) => {
            json!({"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}})
        }
        ("global", None) => json!({"Global": {}}),
        ("global-job", None) => json!({"GlobalJob": {}}),
        ("global" | "global-job", _) => refuse!("replicas can only be used with replicated or replicated-job mode"),
        (mode, _) => refuse!("Unknown mode: {mode}"),
    })
}

/// Converts `update_config` or `rollback_config`.
pub(super) fn rollout(config: &Value) -> Value {
    let ratio = config["max_failure_ratio"].as_f64().unwrap_or(0.0);
    let fields = json!({
        "Parallelism": integer(&config["parallelism"]).unwrap_or(1),
        "Delay": duration_nanos(text(&config["delay"])),
        "FailureAction": config["failure_action"],
        "Monitor": duration_nanos(text(&config["monitor"])),
        // Go writes the shortest text of a 32-bit float.
        "MaxFailureRatio": (ratio as f32).to_string().parse::<Value>().ok(),
        "Order": text(&config["order"]),
    });
    omit_empty_except(&["Parallelism", "MaxFailureRatio", "Order"], fields)
}

pub(super) fn placement(placement: &Value) -> Value {
    let spread = |preference: &Value| json!({"Spread": {"SpreadDescriptor": text(&preference["spread"])}});
    let fields = json!({
        "Constraints": placement["constraints"],
        "Preferences": items(&placement["preferences"]).iter().map(spread).collect::<Value>(),
        "MaxReplicas": integer(&placement["max_replicas_per_node"]),
    });
    omit_empty(fields)
}

pub(super) fn resources(resources: &Value) -> Result<Value> {
    let fields =
        json!({"Limits": amounts(&resources["limits"])?, "Reservations": amounts(&resources["reservations"])?});
    Ok(omit_empty_except(&["Limits", "Reservations"], fields))
}

/// Converts `limits` or `reservations`. Returns null if the section is absent.
fn amounts(amounts: &Value) -> Result<Value> {
    let fields = json!({
        "NanoCPUs": units::parse_nano_cpus(text_or(&amounts["cpus"], "0"))?,
        "MemoryBytes": units::parse_size(text_or(&amounts["memory"], "0"))?,
        "Pids": integer(&amounts["pids"]),
        "GenericResources": items(&amounts["generic_resources"]).iter().map(generic_resource).collect::<Value>(),
    });
    Ok(if_present(amounts, |_| omit_empty(fields)))
}

fn generic_resource(resource: &Value) -> Value {
    let spec = &resource["discrete_resource_spec"];
    let spec = omit_empty(json!({"Kind": spec["kind"], "Value": integer(&spec["value"])}));
    omit_empty(json!({"DiscreteResourceSpec": spec}))
}

/// Converts `deploy.restart_policy`, or else the service's `restart`.
pub(super) fn restart_policy(service: &Value) -> Result<Value> {
    let Some(policy) = service["deploy"].get("restart_policy") else {
        return policy_from_restart(text(&service["restart"]));
    };
    let fields = json!({
        "Condition": policy["condition"],
        "Delay": duration_nanos(text(&policy["delay"])),
        "MaxAttempts": integer(&policy["max_attempts"]),
        "Window": duration_nanos(text(&policy["window"])),
    });
    Ok(omit_empty_except(&["Delay", "MaxAttempts", "Window"], fields))
}

/// Converts `restart: POLICY[:ATTEMPTS]`. Docker's client uses this key, although its notice says that it
/// does not.
fn policy_from_restart(restart: &str) -> Result<Value> {
    let (name, attempts) = match restart.split_once(':') {
        Some(("", _)) => refuse!("invalid restart policy format: no policy provided before colon"),
        Some((name, "")) => (name, "0"),
        parts => parts.unwrap_or((restart, "0")),
    };
    let Ok(attempts) = attempts.parse::<u64>() else {
        refuse!("invalid restart policy format: maximum retry count must be an integer");
    };

    match name {
        "" | "no" => Ok(Value::Null),
        "always" | "unless-stopped" => Ok(json!({"Condition": "any"})),
        "on-failure" => Ok(json!({"Condition": "on-failure", "MaxAttempts": attempts})),
        _ => refuse!("unknown restart policy: {restart}"),
    }
}

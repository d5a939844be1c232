//! The schema of the output of `docker compose config`, limited to the keys that netd supports.
//!
//! Compose has normalized the file, so each key has one form. Each row of a `Fields` has the keys, separated
//! by spaces, a minimum version, and the rule for their values. Compose files have no versions, so that is
//! always 0.

use serde_json::Value;

use super::check::{check_rule, rule_of};
use super::keys::{ATTACHMENT, CREDENTIAL_SPEC, GENERIC, PLACEMENT, POOL, RESTART_POLICY, ROLLOUT};
use super::rule::Rule::{self, *};
use crate::error::Result;
use crate::tree::is_empty;

/// Enables every key of the rules that are shared with stack files.
const ANY_VERSION: u8 = u8::MAX;

const PROJECT: Rule = Fields(&[
    ("name", 0, Text),
    ("services", 0, Named(&SERVICE)),
    ("networks", 0, Fields(&[("*", 0, NETWORK)])),
    ("volumes", 0, Named(&VOLUME)),
    ("secrets configs", 0, Named(&FILE)),
]);

const TEXTS: Rule = List(&Text);
const PAIRS: Rule = Fields(&[("*", 0, Text)]);
const ENVIRONMENT: Rule = Fields(&[("*", 0, Types(&[Text, Null]))]);
/// Releases of Compose differ in which numbers they quote.
const AMOUNT: Rule = Types(&[Text, Number]);

const SERVICE: Rule = Fields(&[
    ("image hostname user working_dir stop_signal restart", 0, Text),
    ("container_name network_mode platform pid ipc runtime", 0, Text),
    ("init privileged read_only stdin_open tty use_api_socket", 0, Bool),
    ("command entrypoint cap_add cap_drop group_add security_opt", 0, TEXTS),
    ("dns dns_opt dns_search extra_hosts links tmpfs volumes_from", 0, TEXTS),
    ("cpus mem_limit mem_reservation shm_size", 0, AMOUNT),
    ("cpu_period cpu_quota oom_score_adj pids_limit", 0, Integer),
    ("build expose profiles models provider", 0, Any),
    ("labels sysctls", 0, PAIRS),
    ("secrets configs", 0, List(&FILE_REFERENCE)),
    ("credential_spec", 0, CREDENTIAL_SPEC),
    ("depends_on", 0, Named(&DEPENDENCY)),
    ("deploy", 0, DEPLOY),
    ("devices", 0, List(&Forms(&[PAIRS, Text]))),
    ("environment", 0, ENVIRONMENT),
    ("gpus", 0, List(&DEVICE_REQUEST)),
    ("healthcheck", 0, HEALTHCHECK),
    ("logging", 0, Fields(&[("driver", 0, Text), ("options", 0, PAIRS)])),
    ("networks", 0, Named(&Forms(&[ATTACHMENT, Null]))),
    ("ports", 0, List(&Requires(&["target"], &PORT))),
    ("pre_start", 0, List(&HOOK)),
    ("scale", 0, Unsigned),
    ("stop_grace_period", 0, Duration),
    ("ulimits", 0, Named(&Forms(&[Integer, Named(&Integer)]))),
    ("volumes", 0, List(&Requires(&["type", "target"], &MOUNT))),
]);

const CONDITION: Rule = Word(&["service_started", "service_healthy", "service_completed_successfully"]);
const DEPENDENCY: Rule = Fields(&[("condition", 0, CONDITION), ("required restart", 0, Bool)]);
const FILE_REFERENCE: Rule = Fields(&[("source target uid gid", 0, Text), ("mode", 0, AMOUNT)]);

const HOOK: Rule = Fields(&[
    ("image user working_dir", 0, Text),
    ("command", 0, TEXTS),
    ("environment", 0, ENVIRONMENT),
    ("privileged per_replica", 0, Bool),
]);

const HEALTHCHECK: Rule = Fields(&[
    ("test", 0, TEXTS),
    ("disable", 0, Bool),
    ("retries", 0, Unsigned),
    ("interval timeout start_period start_interval", 0, Duration),
]);

const PORT: Rule = Fields(&[
    ("target", 0, Unsigned),
    ("published", 0, AMOUNT),
    ("host_ip mode protocol", 0, Text),
]);

const MOUNT: Rule = Fields(&[
    ("type source target", 0, Text),
    ("read_only", 0, Bool),
    ("bind", 0, BIND),
    ("volume", 0, Fields(&[("nocopy", 0, Bool), ("subpath", 0, Text)])),
    ("tmpfs", 0, Fields(&[("size mode", 0, AMOUNT)])),
]);
const BIND: Rule = Fields(&[("propagation recursive", 0, Text), ("create_host_path", 0, Bool)]);

const DEPLOY: Rule = Fields(&[
    ("mode endpoint_mode", 0, Text),
    ("replicas", 0, Unsigned),
    ("labels", 0, PAIRS),
    ("update_config rollback_config", 0, ROLLOUT),
    ("resources", 0, RESOURCES),
    ("restart_policy", 0, RESTART_POLICY),
    ("placement", 0, PLACEMENT),
]);

const RESOURCES: Rule = Fields(&[("limits", 0, LIMITS), ("reservations", 0, RESERVATIONS)]);
const LIMITS: Rule = Fields(&[("cpus memory", 0, AMOUNT), ("pids", 0, Integer)]);
const RESERVATIONS: Rule = Fields(&[
    ("cpus memory", 0, AMOUNT),
    ("generic_resources", 0, List(&GENERIC)),
    ("devices", 0, List(&DEVICE_REQUEST)),
]);

const DEVICE_REQUEST: Rule = Fields(&[
    ("driver", 0, Text),
    ("count", 0, Integer),
    ("capabilities device_ids", 0, TEXTS),
    ("options", 0, PAIRS),
]);

const NETWORK: Rule = Fields(&[
    ("name driver", 0, Text),
    ("driver_opts labels", 0, PAIRS),
    ("ipam", 0, Fields(&[("driver", 0, Text), ("config", 0, List(&POOL))])),
    ("external internal attachable enable_ipv4 enable_ipv6", 0, Bool),
]);

const VOLUME: Rule = Fields(&[
    ("name driver", 0, Text),
    ("driver_opts labels", 0, PAIRS),
    ("external", 0, Bool),
]);

const FILE: Rule = Fields(&[
    ("name file environment content driver template_driver", 0, Text),
    ("driver_opts labels", 0, PAIRS),
    ("external", 0, Bool),
]);

/// Removes the unsupported keys, and validates the rest. Returns the paths of the removed keys that had a
/// value.
pub(crate) fn check_project(document: &mut Value) -> Result<Vec<String>> {
    let mut removed = Vec::new();
    prune(document, &PROJECT, "", &mut removed);
    check_rule(document, &Requires(&["name", "services"], &PROJECT), ANY_VERSION)?;
    Ok(removed)
}

/// Removes the keys that `rule` does not know, and the nulls that it does not allow.
fn prune(value: &mut Value, rule: &Rule, path: &str, removed: &mut Vec<String>) {
    match (rule, value) {
        (Fields(keys), Value::Object(fields)) => fields.retain(|key, value| {
            let Some(rule) = rule_of(keys, key, ANY_VERSION) else {
                if !key.starts_with("x-") && (value.is_number() || !is_empty(value)) {
                    removed.push(format!("{path}{key}"));
                }
                return false;
            };
            prune(value, rule, &format!("{path}{key}."), removed);
            !value.is_null() || rule.takes_type_of(value)
        }),
        (Named(rule), Value::Object(fields)) => {
            for (key, value) in fields {
                prune(value, rule, &format!("{path}{key}."), removed);
            }
        }
        (List(rule), Value::Array(list)) => list.iter_mut().for_each(|item| prune(item, rule, path, removed)),
        (Forms(rules), value) => rules.iter().for_each(|rule| prune(value, rule, path, removed)),
        (Requires(_, rule), value) => prune(value, rule, path, removed),
        _ => {}
    }
}

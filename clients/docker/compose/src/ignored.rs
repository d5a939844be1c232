//! Finds the Compose keys that `docker stack deploy` refuses or ignores, and reports them in Docker's words.

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::tree::entries;

const USE_RESOURCES: &str = "Set resource limits using deploy.resources";

/// Keys that make a file invalid, each with its explanation.
const FORBIDDEN: &[(&str, &str)] = &[
    ("cpu_quota", USE_RESOURCES),
    ("cpu_shares", USE_RESOURCES),
    ("cpuset", USE_RESOURCES),
    ("extends", "Support for `extends` is not implemented yet."),
    ("mem_limit", USE_RESOURCES),
    ("memswap_limit", USE_RESOURCES),
    (
        "volume_driver",
        "Instead of setting the volume driver on the service, define a volume using the top-level `volumes` option \
         and specify the driver there.",
    ),
    (
        "volumes_from",
        "To share a volume between services, define it using the top-level `volumes` option and reference it from \
         each service that shares it using the service-level `volumes` option.",
    ),
];

/// Keys that are ignored with an explanation.
const DEPRECATED: &[(&str, &str)] = &[
    ("container_name", "Setting the container name is not supported."),
    (
        "expose",
        "Exposing ports is unnecessary - services on the same network can access each other's containers on any port.",
    ),
];

/// Keys that are ignored with one common warning, separated by spaces.
const UNSUPPORTED: &str = "build cgroup_parent cgroupns_mode devices domainname external_links ipc links mac_address \
                           network_mode pid privileged restart security_opt shm_size userns_mode";

fn any_service_uses(document: &Value, key: &str) -> bool {
    entries(&document["services"]).any(|(_, service)| service.get(key).is_some())
}

/// Lists those of `keys` that the document uses, or returns `None` if it uses none.
fn explain_used_keys(document: &Value, keys: &[(&str, &str)]) -> Option<String> {
    let used = keys.iter().filter(|(key, _)| any_service_uses(document, key));
    let lines: Vec<String> = used.map(|(key, why)| format!("{key}: {why}")).collect();
    (!lines.is_empty()).then(|| lines.join("\n\n"))
}

pub(crate) fn refuse_forbidden(document: &Value) -> Result<()> {
    match explain_used_keys(document, FORBIDDEN) {
        Some(keys) => refuse!("Compose file contains unsupported options:\n\n{keys}"),
        None => Ok(()),
    }
}

/// Returns the warnings about unsupported and deprecated keys, but not about the unsupported keys in `handled`.
pub(crate) fn notices(document: &Value, handled: &[&str]) -> Vec<String> {
    let mut notices = Vec::new();
    let unsupported: Vec<&str> = UNSUPPORTED
        .split(' ')
        .filter(|key| any_service_uses(document, key) && !handled.contains(key))
        .collect();
    if !unsupported.is_empty() {
        notices.push(format!("Ignoring unsupported options: {}\n", unsupported.join(", ")));
    }
    if let Some(deprecated) = explain_used_keys(document, DEPRECATED) {
        notices.push(format!("Ignoring deprecated options:\n\n{deprecated}\n"));
    }
    notices
}

/// The keys in use that Docker's client drops without a notice.
pub(crate) fn without_notice(document: &Value) -> Vec<&'static str> {
    let on_network = |key: &str| {
        let mut attachments = entries(&document["services"]).flat_map(|(_, service)| entries(&service["networks"]));
        attachments.any(|(_, attachment)| attachment.get(key).is_some())
    };
    let keys = ["ipv4_address", "ipv6_address", "oom_score_adj", "tmpfs"];
    keys.into_iter()
        .filter(|key| any_service_uses(document, key) || on_network(key))
        .collect()
}

/// The ignored keys in use whose effect a `netd.*` label can provide instead.
pub(crate) fn with_labels(document: &Value) -> Vec<&'static str> {
    let keys = ["devices", "ipc", "pid", "privileged", "shm_size"];
    keys.into_iter().filter(|key| any_service_uses(document, key)).collect()
}

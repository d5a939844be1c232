//! Converts the keys of a Compose service that describe its containers.
//!
//! [`rewrite`] runs before the service is converted like one of a stack file. [`complete`] then adds the
//! fields that stack files cannot express.

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::long_form::extra_hosts;
use crate::paths;
use crate::tree::{entries, entries_mut, integer, is_empty, items, text};

/// Rewrites the service named `key` into the form of a stack file.
pub(super) fn rewrite(key: &str, service: &mut Value) -> Result<()> {
    if let Some(key) = ["models", "provider"].iter().find(|key| !is_empty(&service[**key])) {
        refuse!("{key} needs a plug-in of Compose, which a cluster lacks; run that part as a service with an image");
    }

    // Docker's way to remove the image's entry point.
    if service["entrypoint"] == json!([]) {
        service["entrypoint"] = json!([""]);
    }
    if service["healthcheck"]["disable"] == true {
        service["healthcheck"] = json!({"disable": true});
    }
    if is_empty(&service["hostname"]) && has_one_replica(service) && refers_to_itself(key, service) {
        service["hostname"] = key.into();
    }

    service["extra_hosts"] = extra_hosts(&service["extra_hosts"]);
    for key in ["dns", "dns_search"] {
        if let Some(Value::Array(list)) = service.get_mut(key) {
            list.retain(|item| !is_empty(item));
        }
    }

    for (_, value) in entries_mut(service, "environment").filter(|(_, value)| value.is_string()) {
        *value = escape_template(text(value)).into();
    }
    // Compose leaves out a bound of 0.
    for (_, limit) in entries_mut(service, "ulimits").filter(|(_, limit)| limit.is_object()) {
        let [soft, hard] = ["soft", "hard"].map(|bound| integer(&limit[bound]).unwrap_or(0));
        *limit = json!({"soft": soft, "hard": hard});
    }
    Ok(())
}

/// Escapes `{{`, which Swarm would take for the start of a Go template.
pub(super) fn escape_template(value: &str) -> String {
    value.replace("{{", r#"{{"{{"}}"#)
}

fn has_one_replica(service: &Value) -> bool {
    let deploy = &service["deploy"];
    integer(&deploy["replicas"]).unwrap_or(1) == 1 && !text(&deploy["mode"]).starts_with("global")
}

/// Whether the service uses its own name in its health check, or with a port in its environment or command.
///
/// That name normally resolves to the service's virtual IP, which a container can neither bind, nor reach
/// before it is healthy. Used as the host name, it means the container's own address, as under Compose.
fn refers_to_itself(key: &str, service: &Value) -> bool {
    if service["network_mode"] == "host" {
        return false;
    }

    let health_test = items(&service["healthcheck"]["test"]);
    let variables = entries(&service["environment"]).map(|(_, value)| value);
    let mut settings = variables.chain(items(&service["command"]));
    health_test.iter().any(|word| mentions_host(text(word), key))
        || settings.any(|setting| mentions_host_with_port(text(setting), key))
}

fn mentions_host(text: &str, host: &str) -> bool {
    text.split(|c| !is_host_char(c)).any(|word| word == host)
}

fn mentions_host_with_port(text: &str, host: &str) -> bool {
    text.split(|c| !is_host_char(c) && c != ':')
        .filter_map(|word| word.split_once(':'))
        .any(|(name, port)| name == host && port.parse::<u16>().is_ok())
}

fn is_host_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

/// Adds groups, the OOM score, DNS options and security options to the `ContainerSpec`. Seccomp profiles are
/// read relative to `folder`.
pub(super) fn complete(service: &Value, spec: &mut Value, folder: &Path) -> Result<()> {
    for (key, field) in [("group_add", "Groups"), ("oom_score_adj", "OomScoreAdj")] {
        if let Some(value) = service.get(key) {
            spec[field] = value.clone();
        }
    }
    if let Some(options) = service.get("dns_opt") {
        spec["DNSConfig"]["Options"] = options.clone();
    }

    for option in items(&service["security_opt"]) {
        apply_security_option(text(option), &mut spec["Privileges"], folder)?;
    }
    Ok(())
}

fn apply_security_option(option: &str, privileges: &mut Value, folder: &Path) -> Result<()> {
    let (name, value) = option.split_once(['=', ':']).unwrap_or((option, "true"));
    let (word, label) = value.split_once(':').unwrap_or((value, ""));
    match (name, word) {
        ("no-new-privileges", "true" | "false") => privileges["NoNewPrivileges"] = (value == "true").into(),
        ("seccomp", "builtin") | ("apparmor", "docker-default") => {}
        ("seccomp", "unconfined") => privileges["Seccomp"] = json!({"Mode": "unconfined"}),
        ("seccomp", _) => {
            let profile = STANDARD.encode(paths::read(&folder.join(value))?);
            privileges["Seccomp"] = json!({"Mode": "custom", "Profile": profile});
        }
        ("apparmor", "unconfined") => privileges["AppArmor"] = json!({"Mode": "disabled"}),
        ("label", "disable") => privileges["SELinuxContext"]["Disable"] = true.into(),
        ("label", "user") => privileges["SELinuxContext"]["User"] = label.into(),
        ("label", "role") => privileges["SELinuxContext"]["Role"] = label.into(),
        ("label", "type") => privileges["SELinuxContext"]["Type"] = label.into(),
        ("label", "level") => privileges["SELinuxContext"]["Level"] = label.into(),
        _ => refuse!(
            "a stack cannot have the security_opt {option}; use no-new-privileges, seccomp, label or apparmor=unconfined"
        ),
    }
    Ok(())
}

//! Keys of a service that describe its containers.

use std::path::Path;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::long_form::extra_hosts;
use crate::paths;
use crate::tree::{entries, entries_mut, integer, is_empty, items, text};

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
    if is_empty(&service["hostname"]) && is_single(service) && calls_itself(key, service) {
        service["hostname"] = key.into();
    }
    service["extra_hosts"] = extra_hosts(&service["extra_hosts"]);
    for key in ["dns", "dns_search"] {
        if let Some(Value::Array(list)) = service.get_mut(key) {
            list.retain(|item| !is_empty(item));
        }
    }
    for (_, value) in entries_mut(service, "environment").filter(|(_, value)| value.is_string()) {
        *value = literal(text(value)).into();
    }
    // Compose leaves out a bound of 0.
    for (_, limit) in entries_mut(service, "ulimits").filter(|(_, limit)| limit.is_object()) {
        let [soft, hard] = ["soft", "hard"].map(|bound| integer(&limit[bound]).unwrap_or(0));
        *limit = json!({"soft": soft, "hard": hard});
    }
    Ok(())
}

/// Swarm would take the braces for a template.
pub(super) fn literal(value: &str) -> String {
    value.replace("{{", r#"{{"{{"}}"#)
}

fn is_single(service: &Value) -> bool {
    let deploy = &service["deploy"];
    integer(&deploy["replicas"]).unwrap_or(1) == 1 && !text(&deploy["mode"]).starts_with("global")
}

/// A task can neither bind its service's VIP, nor reach it before it is healthy. As its host name, the service's name
/// means the task's own address, as under Compose.
fn calls_itself(key: &str, service: &Value) -> bool {
    let in_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let has_name = |value: &Value| text(value).split(|c| !in_name(c)).any(|word| word == key);
    let has_name_and_port = |value: &Value| {
        let mut pairs = text(value)
            .split(|c| !in_name(c) && c != ':')
            .filter_map(|word| word.split_once(':'));
        pairs.any(|(host, port)| host == key && port.parse::<u16>().is_ok())
    };
    let variables = entries(&service["environment"]).map(|(_, value)| value);
    let mut settings = variables.chain(items(&service["command"]));
    service["network_mode"] != "host"
        && (items(&service["healthcheck"]["test"]).iter().any(has_name) || settings.any(has_name_and_port))
}

pub(super) fn complete(service: &Value, spec: &mut Value, folder: &Path) -> Result<()> {
    for (key, field) in [("group_add", "Groups"), ("oom_score_adj", "OomScoreAdj")] {
        if let Some(value) = service.get(key) {
            spec[field] = value.clone();
        }
    }
    if let Some(options) = service.get("dns_opt") {
        spec["DNSConfig"]["Options"] = options.clone();
    }
    let mut options = items(&service["security_opt"]).iter();
    options.try_for_each(|option| security_option(text(option), &mut spec["Privileges"], folder))
}

fn security_option(option: &str, privileges: &mut Value, folder: &Path) -> Result<()> {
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

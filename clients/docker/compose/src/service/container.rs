//! Builds the `ContainerSpec` of Docker's API from a service of a stack file, exactly as Docker's client
//! does.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::Namespace;
use crate::tree::{entries, integer, is_empty, items, omit_empty, omit_empty_except, text};
use crate::units::duration_nanos;
use crate::{files, mounts};

/// Converts a service in long form. `image` is its normalized image reference.
pub(super) fn build_spec(namespace: Namespace, service: &Value, image: &str) -> Result<Value> {
    let mounts = items(&service["volumes"])
        .iter()
        .map(|mount| mounts::build_mount(namespace, mount));
    let added_capabilities = normalize_capabilities(&service["cap_add"]);

    let spec = json!({
        "Image": image,
        "Labels": namespace.labels(service),
        "Command": service["entrypoint"],
        "Args": service["command"],
        "Hostname": service["hostname"],
        "Env": environment_lines(&service["environment"]),
        "Dir": service["working_dir"],
        "User": service["user"],
        "Init": service["init"],
        "StopSignal": service["stop_signal"],
        "StopGracePeriod": duration_nanos(text(&service["stop_grace_period"])),
        "TTY": service["tty"],
        "OpenStdin": service["stdin_open"],
        "ReadOnly": service["read_only"],
        "Secrets": files::references(namespace, "Secret", service)?,
        "Configs": files::references(namespace, "Config", service)?,
        "Mounts": mounts.collect::<Result<Value>>()?,
        "Healthcheck": convert_healthcheck(&service["healthcheck"])?,
        "Privileges": convert_privileges(&service["credential_spec"])?,
        "Hosts": hosts_lines(&service["extra_hosts"]),
        "DNSConfig": dns_config(&service["dns"], &service["dns_search"]),
        "Isolation": service["isolation"],
        "Sysctls": service["sysctls"],
        "CapabilityAdd": added_capabilities,
        "CapabilityDrop": &normalize_capabilities(&service["cap_drop"]) - &added_capabilities,
        "Ulimits": entries(&service["ulimits"]).map(convert_ulimit).collect::<Value>(),
    });
    Ok(omit_empty_except(
        &["Init", "StopGracePeriod", "Healthcheck", "DNSConfig"],
        spec,
    ))
}

fn environment_lines(variables: &Value) -> BTreeSet<String> {
    let line = |(name, value): (&String, &Value)| match value.as_str() {
        Some(value) => format!("{name}={value}"),
        None => name.clone(),
    };
    entries(variables).map(line).collect()
}

/// Turns each `NAME:ADDRESS` into a line of `/etc/hosts`.
fn hosts_lines(hosts: &Value) -> Value {
    let pairs = items(hosts).iter().filter_map(|host| text(host).split_once(':'));
    pairs.map(|(name, address)| format!("{address} {name}")).collect()
}

fn dns_config(servers: &Value, search: &Value) -> Option<Value> {
    if !servers.is_array() && !search.is_array() {
        return None;
    }
    Some(omit_empty(json!({"Nameservers": servers, "Search": search})))
}

/// Converts a limit. A single number is both its soft and its hard bound.
fn convert_ulimit((name, limit): (&String, &Value)) -> Value {
    let bound = |key| integer(limit.get(key).unwrap_or(limit));
    json!({"Name": name, "Soft": bound("soft"), "Hard": bound("hard")})
}

/// Spells each capability as `CAP_NAME`. `ALL` replaces all others, and `RESET` is dropped.
fn normalize_capabilities(list: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for name in items(list).iter().map(|name| text(name).trim().to_uppercase()) {
        if name == "ALL" {
            return [name].into();
        }
        if name != "RESET" {
            names.insert(format!("CAP_{}", name.strip_prefix("CAP_").unwrap_or(&name)));
        }
    }
    names
}

fn convert_healthcheck(check: &Value) -> Result<Value> {
    if check.is_null() {
        return Ok(Value::Null);
    }
    if check["disable"] == true {
        if !is_empty(&check["test"]) {
            refuse!("test and disable can't be set at the same time");
        }
        return Ok(json!({"Test": ["NONE"]}));
    }

    let fields = json!({
        "Test": check["test"],
        "Interval": duration_nanos(text(&check["interval"])),
        "Timeout": duration_nanos(text(&check["timeout"])),
        "StartPeriod": duration_nanos(text(&check["start_period"])),
        "StartInterval": duration_nanos(text(&check["start_interval"])),
        "Retries": integer(&check["retries"]),
    });
    Ok(omit_empty(fields))
}

/// Converts `credential_spec`, which may name only one source.
fn convert_privileges(credentials: &Value) -> Result<Value> {
    let mut sources = vec!["Config", "File", "Registry"];
    sources.retain(|source| !is_empty(&credentials[source.to_lowercase()]));
    let spec = match sources[..] {
        [] => Value::Null,
        // `Config` takes the config's id, which is not known yet.
        [_] => json!({"Config": "", "File": text(&credentials["file"]), "Registry": text(&credentials["registry"])}),
        [a, b] => refuse!("invalid credential spec: cannot specify both {a:?} and {b:?}"),
        [a, b, c, ..] => refuse!("invalid credential spec: cannot specify both {a:?}, {b:?}, and {c:?}"),
    };
    Ok(json!({"CredentialSpec": spec, "SELinuxContext": null, "NoNewPrivileges": false}))
}

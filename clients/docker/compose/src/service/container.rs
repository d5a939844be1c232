//! The keys of a service that describe its containers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::error::{Result, refuse};
use crate::namespace::Namespace;
use crate::tree::{entries, integer, is_empty, items, omit_empty, text};
use crate::units::nanoseconds;
use crate::{files, mounts};

pub(super) fn spec(namespace: Namespace, service: &Value, image: &str) -> Result<Value> {
    let mounts = items(&service["volumes"])
        .iter()
        .map(|mount| mounts::body(namespace, mount));
    let added = capabilities(&service["cap_add"]);
    let spec = json!({
        "Image": image,
        "Labels": namespace.labels(service),
        "Command": service["entrypoint"],
        "Args": service["command"],
        "Hostname": service["hostname"],
        "Env": environment(&service["environment"]),
        "Dir": service["working_dir"],
        "User": service["user"],
        "Init": service["init"],
        "StopSignal": service["stop_signal"],
        "StopGracePeriod": nanoseconds(text(&service["stop_grace_period"])),
        "TTY": service["tty"],
        "OpenStdin": service["stdin_open"],
        "ReadOnly": service["read_only"],
        "Secrets": files::references(namespace, "Secret", service)?,
        "Configs": files::references(namespace, "Config", service)?,
        "Mounts": mounts.collect::<Result<Value>>()?,
        "Healthcheck": healthcheck(&service["healthcheck"])?,
        "Privileges": privileges(&service["credential_spec"])?,
        "Hosts": hosts(&service["extra_hosts"]),
        "DNSConfig": dns(&service["dns"], &service["dns_search"]),
        "Isolation": service["isolation"],
        "Sysctls": service["sysctls"],
        "CapabilityAdd": added,
        "CapabilityDrop": &capabilities(&service["cap_drop"]) - &added,
        "Ulimits": entries(&service["ulimits"]).map(ulimit).collect::<Value>(),
    });
    Ok(omit_empty(
        &["Init", "StopGracePeriod", "Healthcheck", "DNSConfig"],
        spec,
    ))
}

fn environment(variables: &Value) -> BTreeSet<String> {
    let line = |(name, value): (&String, &Value)| match value.as_str() {
        Some(value) => format!("{name}={value}"),
        None => name.clone(),
    };
    entries(variables).map(line).collect()
}

fn hosts(hosts: &Value) -> Value {
    let pairs = items(hosts).iter().filter_map(|host| text(host).split_once(':'));
    pairs.map(|(name, address)| format!("{address} {name}")).collect()
}

fn dns(servers: &Value, search: &Value) -> Option<Value> {
    (servers.is_array() || search.is_array())
        .then(|| omit_empty(&[], json!({"Nameservers": servers, "Search": search})))
}

fn ulimit((name, limit): (&String, &Value)) -> Value {
    let bound = |key| integer(limit.get(key).unwrap_or(limit));
    json!({"Name": name, "Soft": bound("soft"), "Hard": bound("hard")})
}

fn capabilities(list: &Value) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for name in items(list).iter().map(|name| text(name).trim().to_uppercase()) {
        if name == "ALL" {
            return [name].into();
        }
        if name != "RESET" {
            all.insert(format!("CAP_{}", name.strip_prefix("CAP_").unwrap_or(&name)));
        }
    }
    all
}

fn healthcheck(check: &Value) -> Result<Value> {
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
        "Interval": nanoseconds(text(&check["interval"])),
        "Timeout": nanoseconds(text(&check["timeout"])),
        "StartPeriod": nanoseconds(text(&check["start_period"])),
        "StartInterval": nanoseconds(text(&check["start_interval"])),
        "Retries": integer(&check["retries"]),
    });
    Ok(omit_empty(&[], fields))
}

fn privileges(credentials: &Value) -> Result<Value> {
    let mut sources = vec!["Config", "File", "Registry"];
    sources.retain(|source| !is_empty(&credentials[source.to_lowercase()]));
    let spec = match sources[..] {
        [] => Value::Null,
        // `Config` holds an id.
        [_] => json!({"Config": "", "File": text(&credentials["file"]), "Registry": text(&credentials["registry"])}),
        [a, b] => refuse!("invalid credential spec: cannot specify both {a:?} and {b:?}"),
        [a, b, c, ..] => refuse!("invalid credential spec: cannot specify both {a:?}, {b:?}, and {c:?}"),
    };
    Ok(json!({"CredentialSpec": spec, "SELinuxContext": null, "NoNewPrivileges": false}))
}

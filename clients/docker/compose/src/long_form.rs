//! Rewrites a checked document so that each key has one form and each path is absolute.
//!
//! Stack files allow short forms, such as `"8080:80"` for a port or a list of `KEY=VALUE` for a mapping.
//! After this step, merging and conversion need to know only the *long form*. Messages are those of Docker's
//! client.

use std::path::Path;

use serde_json::{Value, json};

use crate::error::{Error, Result, refuse};
use crate::interpolation::Variables;
use crate::ports::{ShortPort, unbracket};
use crate::tree::{entries, entries_mut, integer, is_empty, items, pairs, scalar_to_string, text, text_or};
use crate::{environment, mounts, paths, shell, units};

/// Bounds what ranges expand to: every port of three protocols.
const MAX_PORTS: usize = 3 << 16;

/// Numbers that cannot be negative, and their names in Docker's messages.
const COUNTS: [(&str, &str); 6] = [
    ("/deploy/replicas", "Deploy.Replicas"),
    ("/deploy/update_config/parallelism", "Deploy.update_config.Parallelism"),
    (
        "/deploy/rollback_config/parallelism",
        "Deploy.rollback_config.Parallelism",
    ),
    (
        "/deploy/restart_policy/max_attempts",
        "Deploy.restart_policy.max_attempts",
    ),
    (
        "/deploy/placement/max_replicas_per_node",
        "Deploy.Placement.max_replicas_per_node",
    ),
    ("/healthcheck/retries", "HealthCheck.Retries"),
];

/// Expands the files of one stack, and collects their warnings.
pub(crate) struct Expander<'a> {
    /// The base of relative paths.
    folder: &'a Path,
    variables: &'a Variables,
    port_count: usize,
    keep_port_addresses: bool,
    pub(crate) notices: Vec<String>,
}

impl<'a> Expander<'a> {
    pub(crate) fn new(folder: &'a Path, variables: &'a Variables, keep_port_addresses: bool) -> Self {
        Expander {
            folder,
            variables,
            port_count: 0,
            keep_port_addresses,
            notices: Vec::new(),
        }
    }

    /// Expands a document of version 3.`minor_version` in place.
    pub(crate) fn expand(&mut self, document: &mut Value, minor_version: u8) -> Result<()> {
        for (_, service) in entries_mut(document, "services") {
            self.expand_service(service)?;
        }
        for kind in ["network", "volume", "secret", "config"] {
            for (key, definition) in entries_mut(document, &format!("{kind}s")) {
                self.expand_definition(kind, key, definition, minor_version)?;
            }
        }
        Ok(())
    }

    fn expand_service(&mut self, service: &mut Value) -> Result<()> {
        check_numbers(service)?;
        expand_pairs(service, &["/labels", "/sysctls", "/deploy/labels", "/logging/options"]);
        if let Some(test) = service.pointer_mut("/healthcheck/test").filter(|test| test.is_string()) {
            *test = json!(["CMD-SHELL", test]);
        }

        let Some(fields) = service.as_object_mut() else {
            return Ok(());
        };
        for (key, value) in fields.iter_mut() {
            *value = match (key.as_str(), &*value) {
                ("command", Value::String(line)) => with_field("Command", shell::split(line))?.into(),
                ("entrypoint", Value::String(line)) => with_field("Entrypoint", shell::split(line))?.into(),
                ("dns" | "dns_search" | "env_file" | "tmpfs", Value::String(item)) => json!([item]),
                ("build", Value::String(context)) => json!({"context": context}),
                ("extra_hosts", hosts) => extra_hosts(hosts),
                ("networks", networks) => expand_networks(networks),
                ("secrets" | "configs", Value::Array(list)) => list.iter().map(expand_file_reference).collect(),
                ("ports", Value::Array(list)) => self.expand_ports(list)?,
                ("volumes", Value::Array(list)) => list
                    .iter()
                    .enumerate()
                    .map(|(index, mount)| self.expand_mount(index, mount))
                    .collect::<Result<_>>()?,
                _ => continue,
            };
        }
        environment::resolve(fields, self.folder, self.variables)
    }

    fn expand_ports(&mut self, list: &[Value]) -> Result<Value> {
        let mut ports = Vec::new();
        for port in list {
            match ShortPort::parse(&scalar_to_string(port)) {
                Some(short) => ports.extend(short.long_forms(self.keep_port_addresses, &mut self.notices)),
                None => ports.push(port.clone()),
            }
            if self.port_count + ports.len() > MAX_PORTS {
                refuse!("with {port}, the stack publishes more than {MAX_PORTS} ports");
            }
        }
        self.port_count += ports.len();
        Ok(ports.into())
    }

    fn expand_mount(&mut self, index: usize, mount: &Value) -> Result<Value> {
        let mut mount = match mount {
            Value::String(spec) => with_field(&format!("Volumes[{index}]"), mounts::parse_short_form(spec))?,
            long => long.clone(),
        };

        let mut source = text(&mount["source"]).to_owned();
        if mount["type"] != "bind" || mounts::is_windows_path(&source) {
            return Ok(mount);
        }
        if source.is_empty() {
            refuse!("invalid mount config for type \"bind\": field Source must not be empty");
        }

        match (source.strip_prefix('~'), self.variables.get("HOME")) {
            (Some(rest), Some(home)) => source = format!("{home}{rest}"),
            (Some(_), None) => self
                .notices
                .push("cannot expand '~', because the environment lacks HOME".into()),
            (None, _) => {}
        }
        mount["source"] = paths::resolve(self.folder, &source).into();
        Ok(mount)
    }

    /// Expands a top-level network, volume, secret or config.
    fn expand_definition(&mut self, kind: &str, key: &str, definition: &mut Value, minor_version: u8) -> Result<()> {
        if definition.is_null() {
            *definition = json!({});
        }
        expand_pairs(definition, &["/labels", "/driver_opts"]);

        if definition["external"] == true || definition["external"].is_object() {
            definition["name"] = self.external_name(kind, key, definition, minor_version)?.into();
            definition["external"] = true.into();
        } else if matches!(kind, "secret" | "config") {
            if is_empty(&definition["driver"]) {
                definition["file"] = paths::resolve(self.folder, text(&definition["file"])).into();
            } else if !is_empty(&definition["file"]) {
                refuse!("{kind} {key}: {kind}.driver and {kind}.file conflict; only use {kind}.driver");
            }
        }
        Ok(())
    }

    /// Returns the name of an external object: `external.name`, `name`, or else its key.
    fn external_name(&mut self, kind: &str, key: &str, definition: &Value, minor_version: u8) -> Result<String> {
        for field in ["driver", "driver_opts", "labels"] {
            if kind == "volume" && !is_empty(&definition[field]) {
                refuse!("conflicting parameters \"external\" and {field:?} specified for volume {key:?}");
            }
        }

        let legacy_name = text(&definition["external"]["name"]);
        if legacy_name.is_empty() {
            return Ok(text_or(&definition["name"], key).to_owned());
        }
        if !is_empty(&definition["name"]) {
            refuse!("{kind} {key}: {kind}.external.name and {kind}.name conflict; only use {kind}.name");
        }

        let first_minor_with_name = if kind == "volume" { 4 } else { 5 };
        if minor_version >= first_minor_with_name {
            self.notices.push(format!(
                "{kind} {key}: {kind}.external.name is deprecated in favor of {kind}.name"
            ));
        }
        Ok(legacy_name.to_owned())
    }
}

fn decode_error(field: &str, why: impl std::fmt::Display) -> Error {
    Error::new(format!(
        "decoding failed due to the following error(s):\n\n'{field}' {why}"
    ))
}

fn with_field<T>(field: &str, result: Result<T>) -> Result<T> {
    result.map_err(|e| decode_error(field, e))
}

/// Refuses the numbers that pass the schema, but that Docker's client cannot decode.
fn check_numbers(service: &Value) -> Result<()> {
    if service["shm_size"].is_number() {
        return Err(decode_error(
            "shm_size",
            "expected type 'string', got unconvertible type 'int'",
        ));
    }

    for (pointer, field) in COUNTS {
        if let Some(count @ ..0) = service.pointer(pointer).and_then(integer) {
            return Err(decode_error(
                field,
                format!("cannot parse value as 'uint64': {count} overflows uint"),
            ));
        }
    }

    for kind in ["Limits", "Reservations"] {
        if let Some(size) = service["deploy"]["resources"][kind.to_lowercase()]["memory"].as_str() {
            with_field(&format!("Deploy.Resources.{kind}.memory"), units::parse_size(size))?;
        }
    }
    Ok(())
}

/// Turns the value at each JSON pointer into a mapping of strings.
fn expand_pairs(object: &mut Value, pointers: &[&str]) {
    for pointer in pointers {
        if let Some(value) = object.pointer_mut(pointer) {
            *value = pairs(value, &"".into()).into();
        }
    }
}

fn expand_networks(networks: &Value) -> Value {
    let listed = items(networks).iter().map(|name| (text(name), Value::Null));
    let mapped = entries(networks).map(|(name, attachment)| {
        let mut attachment = attachment.clone();
        expand_pairs(&mut attachment, &["/driver_opts"]);
        (name.as_str(), attachment)
    });
    listed.chain(mapped).collect()
}

fn expand_file_reference(reference: &Value) -> Value {
    match reference {
        Value::String(source) => json!({"source": source}),
        long => long.clone(),
    }
}

/// Normalizes `extra_hosts` to a list of `NAME:ADDRESS`. Entries without an address are dropped.
pub(crate) fn extra_hosts(hosts: &Value) -> Value {
    let entry = |(name, address): (&str, &str)| format!("{name}:{}", unbracket(address));
    let mut lines: Vec<String> = entries(hosts)
        .filter_map(|(name, address)| Some(entry((name, address.as_str()?))))
        .collect();
    lines.sort();

    let listed = items(hosts).iter().map(text);
    lines.extend(
        listed
            .filter_map(|host| host.split_once('=').or(host.split_once(':')))
            .map(entry),
    );
    lines.into()
}

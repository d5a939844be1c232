//! Modes and rules as labels, for stack files and Docker's API.

use std::collections::BTreeMap;

use model::{ApiError, Code, Name, ServiceSpec, api::PolicyModes, spec::PolicyMode, text::unquoted};

use crate::rule::{End, Rule};

pub const IN: &str = "netd.policy.in";
pub const OUT: &str = "netd.policy.out";
/// Clients of the service, each with the service's ports.
pub const FROM: &str = "netd.allow.from";
pub const TO: &str = "netd.allow.to";
const STACK: &str = "com.docker.stack.namespace";

/// Compose's `labels` are those of the containers, so they count too.
pub(crate) fn get<'a>(spec: &'a ServiceSpec, key: &str) -> Option<&'a str> {
    spec.labels
        .get(key)
        .or_else(|| spec.run().container_labels.get(key))
        .map(String::as_str)
}

pub fn stack(spec: &ServiceSpec) -> Option<String> {
    stack_in(&spec.labels)
}

/// The stack that the labels of a service or a network name.
pub fn stack_in(labels: &BTreeMap<String, String>) -> Option<String> {
    labels.get(STACK).map(|name| name.to_ascii_lowercase())
}

fn refusal(key: &str, why: String) -> ApiError {
    let example = if [IN, OUT].contains(&key) {
        "audit"
    } else {
        "web:5432,203.0.113.0/24:443"
    };
    ApiError::new(
        Code::Invalid,
        format!("label {key}: {why}"),
        format!("write it as {key}={example}"),
    )
}

fn mode(key: &str, text: Option<&str>) -> Result<Option<PolicyMode>, ApiError> {
    text.map(str::parse).transpose().map_err(|why| refusal(key, why))
}

pub(crate) fn modes(spec: &ServiceSpec) -> Result<PolicyModes, ApiError> {
    Ok(PolicyModes {
        policy_in: mode(IN, get(spec, IN))?,
        policy_out: mode(OUT, get(spec, OUT))?,
    })
}

pub fn of_network(labels: &BTreeMap<String, String>) -> Result<PolicyModes, ApiError> {
    check_keys(labels.keys(), &[IN, OUT])?;
    let read = |key| mode(key, labels.get(key).map(String::as_str));
    Ok(PolicyModes {
        policy_in: read(IN)?,
        policy_out: read(OUT)?,
    })
}

/// A misspelt label must not leave a service open.
pub(crate) fn check_keys<'a>(mut keys: impl Iterator<Item = &'a String>, known: &[&str]) -> Result<(), ApiError> {
    let is_meant = |key: &str| {
        ["netd.pol", "netd.allow.", "netd.allow-to"]
            .iter()
            .any(|start| key.trim().to_ascii_lowercase().starts_with(start))
    };
    match keys.find(|key| is_meant(key) && !known.contains(&key.as_str())) {
        Some(key) => Err(ApiError::new(
            Code::Invalid,
            format!("the label {key:.80} has no meaning here"),
            format!("write one of {}", known.join(", ")),
        )),
        None => Ok(()),
    }
}

/// Commas and blanks separate the entries. A bare port continues the entry before it.
fn entries(text: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for word in unquoted(text.trim())
        .split(',')
        .flat_map(str::split_whitespace)
        .map(unquoted)
    {
        let is_port = word
            .split('/')
            .next()
            .is_some_and(|ports| ports.bytes().all(|b| b.is_ascii_digit() || b == b'-'));
        match entries.last_mut() {
            Some(last) if is_port => *last += &format!(",{word}"),
            _ => entries.push(word.to_owned()),
        }
    }
    entries
}

/// `resolve` may replace the other end of each rule.
pub(crate) fn rules(name: &Name, spec: &ServiceSpec, resolve: impl Fn(End) -> End) -> Result<Vec<Rule>, ApiError> {
    let mut rules = Vec::new();
    for key in [FROM, TO] {
        for entry in entries(get(spec, key).unwrap_or_default()) {
            let (other, ports) = End::parse_with_ports(&entry).map_err(|why| refusal(key, why))?;
            let (own, other) = (End::Service(name.clone()), resolve(other));
            let (from, to) = if key == FROM { (other, own) } else { (own, other) };
            rules.extend(ports.into_iter().map(|ports| Rule {
                from: from.clone(),
                to: to.clone(),
                ports,
            }));
        }
    }
    Ok(rules)
}

/// The whole value of the label `key`, with these entries added.
pub fn extended(spec: &ServiceSpec, key: &str, added: impl IntoIterator<Item = String>) -> String {
    let mut all = entries(get(spec, key).unwrap_or_default());
    all.extend(added);
    all.join(", ")
}

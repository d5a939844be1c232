//! Reads policy from labels, which is how stack files and Docker's API express it.
//!
//! ```yaml
//! netd.policy.in: enforce
//! netd.allow.from: "web:5432, backup:5432"
//! ```
//!
//! A *mode* is `off`, `audit` or `enforce`. Services take modes and rules, and networks only modes.

use std::collections::BTreeMap;

use model::{ApiError, Code, Name, ServiceSpec, api::PolicyModes, spec::PolicyMode, text::unquoted};

use crate::rule::{End, ParseEndError, Rule};

/// The mode for incoming connections.
pub const IN: &str = "netd.policy.in";
/// The mode for outgoing connections.
pub const OUT: &str = "netd.policy.out";
/// The allowed clients of the service, each with the service's ports.
pub const FROM: &str = "netd.allow.from";
/// The servers that the service may reach, each with its ports.
pub const TO: &str = "netd.allow.to";

/// Looks a label up on the service, and then on its containers, where Compose's `labels` end up.
pub fn label_value<'a>(spec: &'a ServiceSpec, key: &str) -> Option<&'a str> {
    spec.labels
        .get(key)
        .or_else(|| spec.run().container_labels.get(key))
        .map(String::as_str)
}

/// The name of the stack to which a service belongs, in lower case.
pub fn stack(spec: &ServiceSpec) -> Option<String> {
    stack_in(&spec.labels)
}

/// The stack that the labels of a service or a network name.
pub fn stack_in(labels: &BTreeMap<String, String>) -> Option<String> {
    labels.get(model::STACK_LABEL).map(|name| name.to_ascii_lowercase())
}

/// What is wrong with a policy label. Equal values mean the same mistake in the same label.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LabelFault {
    UnknownKey {
        key: String,
        known: &'static [&'static str],
    },
    InvalidMode {
        key: &'static str,
        value: String,
        why: String,
    },
    InvalidRule {
        key: &'static str,
        error: ParseEndError,
    },
}

impl From<LabelFault> for ApiError {
    fn from(fault: LabelFault) -> ApiError {
        match fault {
            LabelFault::UnknownKey { key, known } => ApiError::new(
                Code::Invalid,
                format!("the label {key:.80} has no meaning here"),
                format!("write one of {}", known.join(", ")),
            ),
            LabelFault::InvalidMode { key, why, .. } => invalid_label(key, &why, "audit"),
            LabelFault::InvalidRule { key, error } => {
                invalid_label(key, &error.to_string(), "web:5432,203.0.113.0/24:443")
            }
        }
    }
}

fn invalid_label(key: &str, why: &str, example: &str) -> ApiError {
    ApiError::new(
        Code::Invalid,
        format!("label {key}: {why}"),
        format!("write it as {key}={example}"),
    )
}

fn parse_mode(key: &'static str, text: Option<&str>) -> Result<Option<PolicyMode>, LabelFault> {
    let Some(text) = text else { return Ok(None) };
    text.parse().map(Some).map_err(|why| LabelFault::InvalidMode {
        key,
        value: text.to_owned(),
        why,
    })
}

pub(crate) fn parse_modes(spec: &ServiceSpec) -> Result<PolicyModes, LabelFault> {
    Ok(PolicyModes {
        policy_in: parse_mode(IN, label_value(spec, IN))?,
        policy_out: parse_mode(OUT, label_value(spec, OUT))?,
    })
}

/// Parses the modes in a network's labels. Fails for any other policy label.
pub fn of_network(labels: &BTreeMap<String, String>) -> Result<PolicyModes, ApiError> {
    check_keys(labels.keys(), &[IN, OUT])?;
    let read = |key| parse_mode(key, labels.get(key).map(String::as_str));
    Ok(PolicyModes {
        policy_in: read(IN)?,
        policy_out: read(OUT)?,
    })
}

/// Whether `key` may be a policy label or a misspelling of one. `netd.allow-` as a whole is not suspect, because
/// `netd.allow-from` and `netd.allow-link-local` are valid labels of other features.
fn resembles_policy_label(key: &str) -> bool {
    let key = key.trim().to_ascii_lowercase();
    ["netd.pol", "netd.allow.", "netd.allow-to"]
        .iter()
        .any(|prefix| key.starts_with(prefix))
}

/// Rejects a key that resembles a policy label but is not `known`. A misspelt label must not leave a service open.
pub(crate) fn check_keys<'a>(
    mut keys: impl Iterator<Item = &'a String>,
    known: &'static [&'static str],
) -> Result<(), LabelFault> {
    match keys.find(|key| resembles_policy_label(key) && !known.contains(&key.as_str())) {
        Some(key) => Err(LabelFault::UnknownKey {
            key: key.clone(),
            known,
        }),
        None => Ok(()),
    }
}

/// Splits a label's value at commas and blanks. A bare port continues the entry before it, so `web:80,443, db` has
/// the entries `web:80,443` and `db`.
fn split_entries(text: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for word in unquoted(text.trim())
        .split(',')
        .flat_map(str::split_whitespace)
        .map(unquoted)
    {
        let is_port = word
            .split('/')
            .next()
            .is_some_and(|ports| ports.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-'));
        match entries.last_mut() {
            Some(last) if is_port => *last += &format!(",{word}"),
            _ => entries.push(word.to_owned()),
        }
    }
    entries
}

/// Parses the rules in the labels of the service `name`. `resolve` may replace the other end of each rule.
pub(crate) fn parse_rules(
    name: &Name,
    spec: &ServiceSpec,
    resolve: impl Fn(End) -> End,
) -> Result<Vec<Rule>, LabelFault> {
    parse_rules_of(&[FROM, TO], name, spec, resolve)
}

/// Like [`parse_rules`], for only these labels.
pub(crate) fn parse_rules_of(
    keys: &[&'static str],
    name: &Name,
    spec: &ServiceSpec,
    resolve: impl Fn(End) -> End,
) -> Result<Vec<Rule>, LabelFault> {
    let mut rules = Vec::new();
    for &key in keys {
        for entry in split_entries(label_value(spec, key).unwrap_or_default()) {
            let (other, ports) =
                End::parse_with_ports(&entry).map_err(|error| LabelFault::InvalidRule { key, error })?;
            let own = End::Service(name.clone());
            let other = resolve(other);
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
pub fn value_with_entries(spec: &ServiceSpec, key: &str, added: impl IntoIterator<Item = String>) -> String {
    let mut all = split_entries(label_value(spec, key).unwrap_or_default());
    all.extend(added);
    all.join(", ")
}

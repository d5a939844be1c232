//! Checks a document against the rules of its version.
//!
//! The checker walks the whole document, and reports the one violation that Docker's client would, in its
//! words.

use std::collections::BTreeMap;

use serde_json::Value;

use super::keys::FILE;
use super::rule::{Keys, Rule};
use crate::error::{Error, Result, refuse};
use crate::ports::ShortPort;
use crate::tree::{entries, items, scalar_to_string, text};
use crate::units;

/// The newest minor version.
pub(crate) const NEWEST: u8 = 13;

/// Returns the document's version. An absent one, or plain `3`, means the newest.
pub(crate) fn version(document: &Value) -> String {
    match scalar_to_string(&document["version"]).as_str() {
        "" | "3" => format!("3.{NEWEST}"),
        version => version.to_owned(),
    }
}

/// Validates a stack file, and returns its minor version.
pub(crate) fn check(document: &Value, version: &str) -> Result<u8> {
    let Some(minor) = (0..=NEWEST).find(|minor| version == format!("3.{minor}")) else {
        refuse!("unsupported Compose file version: {version}");
    };
    check_rule(document, &FILE, minor).map(|()| minor)
}

pub(super) fn check_rule(document: &Value, rule: &Rule, minor: u8) -> Result<()> {
    let mut checker = Checker {
        minor,
        path: Vec::new(),
        worst: None,
    };
    checker.check_value(document, rule);
    checker.worst.map_or(Ok(()), |(_, error)| Err(error))
}

/// Orders violations. Docker reports the deepest one, and at equal depth it prefers a wrong type.
#[derive(PartialEq, PartialOrd)]
struct Rank {
    depth: usize,
    is_type_error: bool,
}

struct Checker {
    minor: u8,
    /// The keys that lead to the value being checked.
    path: Vec<String>,
    /// The first violation of the highest rank so far.
    worst: Option<(Rank, Error)>,
}

impl Checker {
    fn report(&mut self, message: &str) {
        self.report_ranked(message, false);
    }

    fn report_wrong_type(&mut self, expected: &Rule) {
        self.report_ranked(&format!("must be a {}", expected.type_name()), true);
    }

    fn report_ranked(&mut self, message: &str, is_type_error: bool) {
        let field = if self.path.is_empty() {
            "(root)".to_owned()
        } else {
            self.path.join(".")
        };
        let rank = Rank {
            depth: field.split('.').count(),
            is_type_error,
        };
        if self.worst.as_ref().is_none_or(|(worst, _)| rank > *worst) {
            self.worst = Some((rank, Error::new(format!("{field} {message}"))));
        }
    }

    fn check_value(&mut self, value: &Value, rule: &Rule) {
        match rule.in_version(self.minor) {
            rule if !rule.takes_type_of(value) => self.report_wrong_type(rule),
            Rule::Unsigned if value.as_f64() < Some(0.0) => self.report("Must be greater than or equal to 0"),
            Rule::Duration if units::duration_nanos(text(value)).is_none() => {
                self.report("Does not match format 'duration'")
            }
            Rule::Port(_) if ShortPort::parse(&scalar_to_string(value)).is_none() => {
                self.report("Does not match format 'ports'")
            }
            Rule::Word(words) if !words.contains(&text(value)) => {
                let field = self.path.join(".");
                let words = words.join("\", \"");
                self.report(&format!("{field} must be one of the following: \"{words}\""));
            }
            Rule::List(rule) => self.check_list(value, rule),
            Rule::Set(rule) => self.check_set(value, rule),
            Rule::Fields(keys) => {
                let minor = self.minor;
                self.check_mapping(value, |key| rule_of(keys, key, minor));
            }
            Rule::Named(rule) => self.check_mapping(value, |key| is_name(key).then_some(*rule)),
            Rule::Requires(keys, rule) => {
                if let Some(key) = keys.iter().find(|key| value.get(key).is_none()) {
                    self.report(&format!("{key} is required"));
                }
                self.check_value(value, rule);
            }
            Rule::Types(rules) | Rule::Forms(rules) => {
                if let Some(rule) = rules.iter().find(|rule| rule.takes_type_of(value)) {
                    self.check_value(value, rule);
                }
            }
            _ => {}
        }
    }

    fn check_child(&mut self, key: String, value: &Value, rule: &Rule) {
        self.path.push(key);
        self.check_value(value, rule);
        self.path.pop();
    }

    fn check_list(&mut self, list: &Value, rule: &Rule) {
        for (index, item) in items(list).iter().enumerate() {
            self.check_child(index.to_string(), item, rule);
        }
    }

    fn check_set(&mut self, list: &Value, rule: &Rule) {
        self.check_list(list, rule);
        let mut last_index = BTreeMap::new();
        for (index, item) in items(list).iter().enumerate() {
            if let Some(previous) = last_index.insert(item.to_string(), index) {
                self.report(&format!("array items[{previous},{index}] must be unique"));
            }
        }
    }

    fn check_mapping(&mut self, mapping: &Value, rule_of: impl Fn(&str) -> Option<&'static Rule>) {
        for (key, value) in entries(mapping) {
            match rule_of(key) {
                Some(rule) => self.check_child(key.clone(), value, rule),
                None => self.report(&format!("Additional property {key} is not allowed")),
            }
        }
    }
}

/// Returns the rule for `key`, or `None` if version 3.`minor` does not allow that key.
pub(super) fn rule_of(keys: Keys, key: &str, minor: u8) -> Option<&'static Rule> {
    let matches = |name: &str| {
        name.strip_suffix('*')
            .map_or(name == key, |prefix| key.starts_with(prefix))
    };
    let row = keys
        .iter()
        .find(|(names, since, _)| *since <= minor && names.split(' ').any(matches));
    row.map(|(_, _, rule)| rule)
}

fn is_name(key: &str) -> bool {
    !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

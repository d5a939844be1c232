//! Checks a document against the rules of its version.

use std::collections::BTreeMap;

use serde_json::Value;

use super::keys::FILE;
use super::rule::{Keys, Rule};
use crate::error::{Error, Result, refuse};
use crate::ports::ShortPort;
use crate::tree::{entries, items, printed, text};
use crate::units;

/// The newest minor version.
pub(crate) const NEWEST: u8 = 13;

pub(crate) fn version(document: &Value) -> String {
    match printed(&document["version"]).as_str() {
        "" | "3" => format!("3.{NEWEST}"),
        version => version.to_owned(),
    }
}

/// Returns the minor version.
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
    checker.value(document, rule);
    checker.worst.map_or(Ok(()), |(_, error)| Err(error))
}

struct Checker {
    minor: u8,
    path: Vec<String>,
    /// Docker reports the deepest fault. At equal depth it prefers a wrong type.
    worst: Option<((usize, bool), Error)>,
}

impl Checker {
    fn fault(&mut self, words: &str) {
        let field = if self.path.is_empty() {
            "(root)".to_owned()
        } else {
            self.path.join(".")
        };
        let rank = (field.split('.').count(), words.starts_with("must be a "));
        if self.worst.as_ref().is_none_or(|(worst, _)| rank > *worst) {
            self.worst = Some((rank, Error(format!("{field} {words}"))));
        }
    }

    fn value(&mut self, value: &Value, rule: &Rule) {
        match rule.in_version(self.minor) {
            rule if !rule.takes_type_of(value) => self.fault(&format!("must be a {}", rule.type_name())),
            Rule::Unsigned if value.as_f64() < Some(0.0) => self.fault("Must be greater than or equal to 0"),
            Rule::Duration if units::nanoseconds(text(value)).is_none() => {
                self.fault("Does not match format 'duration'")
            }
            Rule::Port(_) if ShortPort::parse(&printed(value)).is_none() => self.fault("Does not match format 'ports'"),
            Rule::Word(words) if !words.contains(&text(value)) => {
                let (field, words) = (self.path.join("."), words.join("\", \""));
                self.fault(&format!("{field} must be one of the following: \"{words}\""));
            }
            Rule::List(rule) => self.list(value, rule),
            Rule::Set(rule) => self.set(value, rule),
            Rule::Fields(keys) => {
                let minor = self.minor;
                self.mapping(value, |key| rule_of(keys, key, minor));
            }
            Rule::Named(rule) => self.mapping(value, |key| is_name(key).then_some(*rule)),
            Rule::Requires(keys, rule) => {
                if let Some(key) = keys.iter().find(|key| value.get(key).is_none()) {
                    self.fault(&format!("{key} is required"));
                }
                self.value(value, rule);
            }
            Rule::Types(rules) | Rule::Forms(rules) => {
                if let Some(rule) = rules.iter().find(|rule| rule.takes_type_of(value)) {
                    self.value(value, rule);
                }
            }
            _ => {}
        }
    }

    fn child(&mut self, key: String, value: &Value, rule: &Rule) {
        self.path.push(key);
        self.value(value, rule);
        self.path.pop();
    }

    fn list(&mut self, list: &Value, rule: &Rule) {
        for (index, item) in items(list).iter().enumerate() {
            self.child(index.to_string(), item, rule);
        }
    }

    fn set(&mut self, list: &Value, rule: &Rule) {
        self.list(list, rule);
        let mut seen = BTreeMap::new();
        for (index, item) in items(list).iter().enumerate() {
            if let Some(first) = seen.insert(item.to_string(), index) {
                self.fault(&format!("array items[{first},{index}] must be unique"));
            }
        }
    }

    fn mapping(&mut self, mapping: &Value, rule_of: impl Fn(&str) -> Option<&'static Rule>) {
        for (key, value) in entries(mapping) {
            match rule_of(key) {
                Some(rule) => self.child(key.clone(), value, rule),
                None => self.fault(&format!("Additional property {key} is not allowed")),
            }
        }
    }
}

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

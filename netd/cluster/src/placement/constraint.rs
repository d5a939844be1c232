//! Parses and evaluates constraints and spread keys: `node.labels.zone==a`, `node.hostname!=db*`,
//! `node.platform.arch==/x86.*/`.
//!
//! A constraint compares a [`NodeAttribute`] with a text, a glob, a regular expression or an IP prefix, and so
//! limits the nodes that may run a service. A spread key is an attribute alone.

use std::{borrow::Cow, net::IpAddr};

use ipnet::IpNet;
use model::{
    NodeId,
    api::EngineDescription,
    intent::{Node, Role},
    limits::MAX_CONSTRAINT_BYTES,
    spec::image::kernel_architecture,
};
use regex_lite::{Regex, RegexBuilder};

/// Maximum size of a compiled regex, in bytes. Bounds the cost of a match.
const MAX_REGEX_BYTES: usize = 64 << 10;

/// Start of the key for a label of the node's Docker engine.
pub const ENGINE_LABELS: &str = "engine.labels.";

/// Why an expression is invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadExpr {
    pub message: String,
    pub hint: String,
}

fn bad_expr(message: impl Into<String>, hint: impl Into<String>) -> BadExpr {
    BadExpr {
        message: message.into(),
        hint: hint.into(),
    }
}

/// The left side of a constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAttribute {
    /// `node.id`: `n2`.
    Id,
    /// `node.hostname`.
    Hostname,
    /// `node.role`: `manager` or `worker`.
    Role,
    /// `node.address`: the data-path address.
    Address,
    /// `node.platform.os`: `linux`.
    Os,
    /// `node.platform.arch`: `x86_64`, `aarch64`.
    Arch,
    /// `node.labels.NAME`.
    Label(String),
    /// `engine.labels.NAME`.
    EngineLabel(String),
}

impl NodeAttribute {
    pub fn parse(text: &str) -> Result<NodeAttribute, BadExpr> {
        if let Some(label) = text.strip_prefix(ENGINE_LABELS).filter(|label| !label.is_empty()) {
            return Ok(NodeAttribute::EngineLabel(label.to_owned()));
        }

        Ok(match text {
            "node.id" => NodeAttribute::Id,
            "node.hostname" => NodeAttribute::Hostname,
            "node.role" => NodeAttribute::Role,
            "node.address" | "node.ip" => NodeAttribute::Address,
            "node.platform.os" => NodeAttribute::Os,
            "node.platform.arch" => NodeAttribute::Arch,
            _ => match text.strip_prefix("node.labels.") {
                Some(label) if !label.is_empty() => NodeAttribute::Label(label.to_owned()),
                _ => return Err(unknown_key(text)),
            },
        })
    }

    /// The node's value, or `None` if it is unset or not yet reported.
    pub fn of<'n>(&self, id: NodeId, node: &'n Node, engine: Option<&'n EngineDescription>) -> Option<Cow<'n, str>> {
        match self {
            NodeAttribute::Id => Some(id.plain().into()),
            NodeAttribute::Hostname => non_empty(&node.hostname),
            NodeAttribute::Role => Some(match node.role {
                Role::Manager => "manager".into(),
                Role::Worker => "worker".into(),
            }),
            NodeAttribute::Address => node.machine.address.map(|a| a.to_string().into()),
            NodeAttribute::Os => non_empty(&node.machine.os),
            NodeAttribute::Arch => non_empty(&node.machine.arch),
            NodeAttribute::Label(label) => node.labels.get(label).map(|v| v.as_str().into()),
            NodeAttribute::EngineLabel(label) => engine?.labels.get(label).map(|v| v.as_str().into()),
        }
    }
}

fn non_empty(text: &str) -> Option<Cow<'_, str>> {
    (!text.is_empty()).then_some(Cow::Borrowed(text))
}

/// The error for a text that names no [`NodeAttribute`].
pub(crate) fn unknown_key(text: &str) -> BadExpr {
    bad_expr(
        format!("{text:?} is nothing that a node has"),
        "node.labels.NAME, engine.labels.NAME, node.hostname, node.id, node.role, node.address, node.platform.os or node.platform.arch",
    )
}

/// The right side of a constraint.
#[derive(Debug, Clone)]
enum Value {
    Text(String),
    Glob(String),
    Regex(Regex),
    Net(IpNet),
}

/// A predicate on nodes.
#[derive(Debug, Clone)]
pub struct Constraint {
    key: NodeAttribute,
    /// `true` for `==`, `false` for `!=`.
    equal: bool,
    value: Value,
}

impl Constraint {
    /// Parses `KEY==VALUE` or `KEY!=VALUE`. The first operator counts, so the value may contain more.
    pub fn parse(text: &str) -> Result<Constraint, BadExpr> {
        const EXAMPLES: &str = "node.labels.zone==a, node.hostname!=db*, node.platform.arch==/x86.*/";
        if text.len() > MAX_CONSTRAINT_BYTES {
            return Err(bad_expr(
                format!("a constraint is longer than {MAX_CONSTRAINT_BYTES} characters"),
                EXAMPLES,
            ));
        }

        let operator_at = [text.find("=="), text.find("!=")].into_iter().flatten().min();
        let Some(operator_at) = operator_at else {
            return Err(bad_expr(
                format!("the constraint {text:?} has neither == nor !="),
                EXAMPLES,
            ));
        };
        let (key, rest) = text.split_at(operator_at);
        let (op, value) = rest.split_at(2);

        let key = NodeAttribute::parse(key.trim())?;
        let value = value.trim();
        if value.is_empty() {
            return Err(bad_expr(
                format!("the constraint {text:?} compares with nothing"),
                EXAMPLES,
            ));
        }

        Ok(Constraint {
            equal: op == "==",
            value: parse_value(&key, value)?,
            key,
        })
    }

    /// Evaluates the constraint. A missing attribute equals no value. `any_case` does not apply to patterns.
    pub fn holds(&self, id: NodeId, node: &Node, engine: Option<&EngineDescription>, any_case: bool) -> bool {
        let matches = match &self.value {
            Value::Net(net) => node.machine.address.is_some_and(|address| net.contains(&address)),
            _ => self
                .key
                .of(id, node, engine)
                .is_some_and(|actual| self.matches_text(&actual, any_case)),
        };
        matches == self.equal
    }

    fn matches_text(&self, actual: &str, any_case: bool) -> bool {
        match &self.value {
            Value::Text(expected) => {
                actual == expected
                    || (any_case && actual.eq_ignore_ascii_case(expected))
                    || (self.key == NodeAttribute::Arch && kernel_architecture(actual) == kernel_architecture(expected))
            }
            Value::Glob(pattern) => matches_glob(pattern.as_bytes(), actual.as_bytes()),
            Value::Regex(regex) => regex.is_match(actual),
            Value::Net(_) => false,
        }
    }
}

fn parse_value(key: &NodeAttribute, value: &str) -> Result<Value, BadExpr> {
    if let Some(pattern) = value.strip_prefix('/').and_then(|v| v.strip_suffix('/')) {
        let regex = RegexBuilder::new(pattern).size_limit(MAX_REGEX_BYTES).build();
        return regex
            .map(Value::Regex)
            .map_err(|e| bad_expr(format!("/{pattern}/ is no regular expression: {e}"), "/^db[0-9]+$/"));
    }

    if *key == NodeAttribute::Address {
        let single_address = value.parse::<IpAddr>().map(IpNet::from);
        return value.parse::<IpNet>().or(single_address).map(Value::Net).map_err(|_| {
            bad_expr(
                format!("{value:?} is neither an address nor a prefix"),
                "node.address==198.51.100.0/24",
            )
        });
    }

    if value.contains(['*', '?']) {
        return Ok(Value::Glob(value.to_owned()));
    }
    if *key == NodeAttribute::Role && !matches!(value, "manager" | "worker") {
        return Err(bad_expr(
            format!("{value:?} is not a role: a node is a manager or a worker"),
            "node.role==worker",
        ));
    }

    if *key == NodeAttribute::Id
        && let Some(id) = NodeId::certain(value)
    {
        return Ok(Value::Text(id.plain()));
    }
    Ok(Value::Text(value.to_owned()))
}

/// Matches with `*` (any sequence) and `?` (any byte). Takes at most the product of both lengths in steps.
fn matches_glob(pattern: &[u8], text: &[u8]) -> bool {
    let mut pattern_at = 0;
    let mut text_at = 0;
    // The position of the latest `*`, and the end of the text that it has consumed.
    let mut last_star: Option<(usize, usize)> = None;
    while text_at < text.len() {
        match pattern.get(pattern_at) {
            Some(b'*') => {
                last_star = Some((pattern_at, text_at));
                pattern_at += 1;
            }
            Some(c) if *c == b'?' || *c == text[text_at] => {
                pattern_at += 1;
                text_at += 1;
            }
            _ => match &mut last_star {
                // Backtrack: the last star consumes one more byte.
                Some((star_at, matched_until)) => {
                    *matched_until += 1;
                    pattern_at = *star_at + 1;
                    text_at = *matched_until;
                }
                None => return false,
            },
        }
    }

    pattern[pattern_at..].iter().all(|c| *c == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> Node {
        let mut n = super::super::tests::node("db1");
        n.labels.insert("zone".into(), "a".into());
        n.machine.os = "linux".into();
        n.machine.arch = "x86_64".into();
        n.machine.address = Some("198.51.100.7".parse().unwrap());
        n
    }

    #[test]
    fn what_holds() {
        for (text, holds) in [
            ("node.id==n3", true),
            ("node.id==@3", true),
            ("node.id==@2", false),
            ("node.id!=n3", false),
            ("node.hostname == db1", true),
            ("node.hostname==db*", true),
            ("node.hostname==d?1", true),
            ("node.hostname==d?", false),
            ("node.hostname!=web*", true),
            ("node.hostname==*b*1*", true),
            ("node.hostname==/^db[0-9]$/", true),
            ("node.hostname==/b/", true),
            ("node.hostname!=/b/", false),
            ("node.role==worker", true),
            ("node.role!=manager", true),
            ("node.role==man*", false),
            ("node.address==198.51.100.0/24", true),
            ("node.address==198.51.100.7", true),
            ("node.address!=198.51.100.8", true),
            ("node.address==2001:db8::/32", false),
            ("node.ip==198.51.0.0/16", true),
            ("node.platform.os==linux", true),
            ("node.platform.arch==amd64", true),
            ("node.platform.arch==x86_64", true),
            ("node.platform.arch==/x86.*/", true),
            ("node.platform.arch==arm64", false),
            ("node.labels.zone==a", true),
            ("node.labels.zone!=b", true),
            ("node.labels.rack==1", false),
            ("node.labels.rack!=1", true),
            ("node.labels.rack==*", false),
            ("node.labels.zone==A", false),
            ("engine.labels.zone==a", false),
            ("engine.labels.zone!=a", true),
        ] {
            let c = Constraint::parse(text).unwrap();
            assert_eq!(c.holds(NodeId(3), &node(), None, false), holds, "{text}");
        }
    }

    #[test]
    fn what_is_none() {
        for (text, word) in [
            ("", "neither == nor !="),
            ("node.hostname", "neither == nor !="),
            ("node.hostname=a", "neither == nor !="),
            ("node.hostname==", "with nothing"),
            ("node.labels.==a", "nothing that a node has"),
            ("engine.labels.==a", "nothing that a node has"),
            ("node.role==boss", "manager or a worker"),
            ("node.address==db", "neither an address nor a prefix"),
            ("node.id==/(/", "no regular expression"),
            ("node.id==/(a{1000}){1000}/", "no regular expression"),
        ] {
            let e = Constraint::parse(text).unwrap_err();
            assert!(e.message.contains(word), "{text}: {}", e.message);
            assert!(!e.hint.is_empty());
        }
        assert!(Constraint::parse(&format!("node.id=={}", "x".repeat(600))).is_err());
    }

    #[test]
    fn globs_end() {
        let many = "*a".repeat(200);
        assert!(!matches_glob(many.as_bytes(), "a".repeat(150).as_bytes()));
        assert!(
            matches_glob(b"**", b"") && matches_glob(b"", b"") && !matches_glob(b"", b"a") && matches_glob(b"a*", b"a")
        );
    }
}

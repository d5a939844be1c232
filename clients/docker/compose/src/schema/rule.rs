//! A small schema language for Compose documents, in place of the JSON Schema files of Docker's client.

use serde_json::Value;

/// Keys separated by spaces, the minor version that introduced them, and their rule. `x-*` and `*` match by prefix.
pub(super) type Keys = &'static [(&'static str, u8, Rule)];

/// What a value must look like.
pub(super) enum Rule {
    Any,
    Null,
    Bool,
    Integer,
    Unsigned,
    Number,
    Text,
    /// A string in Go's notation, such as `1m30s`.
    Duration,
    /// One of these strings.
    Word(&'static [&'static str]),
    /// The short form of a port, written with this type.
    Port(&'static Rule),
    List(&'static Rule),
    /// A list without duplicates.
    Set(&'static Rule),
    /// A mapping with only these keys.
    Fields(Keys),
    /// A mapping that has all these keys, and also satisfies the rule.
    Requires(&'static [&'static str], &'static Rule),
    /// A mapping whose keys are names of objects.
    Named(&'static Rule),
    /// Alternatives. A type error names them all.
    Types(&'static [Rule]),
    /// Alternatives. A type error names the first.
    Forms(&'static [Rule]),
    /// The first rule before this minor version, the second from then on.
    Changed(u8, &'static Rule, &'static Rule),
}

impl Rule {
    /// Resolves [`Rule::Changed`] for version 3.`minor`.
    pub(super) fn in_version(&self, minor: u8) -> &Rule {
        match self {
            Rule::Changed(since, old, _) if minor < *since => old,
            Rule::Changed(_, _, new) => new,
            _ => self,
        }
    }

    /// Whether `value` has the right JSON type. Its contents are not checked.
    pub(super) fn takes_type_of(&self, value: &Value) -> bool {
        match self {
            Rule::Any => true,
            Rule::Null => value.is_null(),
            Rule::Bool => value.is_boolean(),
            Rule::Integer | Rule::Unsigned => value.as_f64().is_some_and(|number| number.fract() == 0.0),
            Rule::Number => value.is_number(),
            Rule::Text | Rule::Duration | Rule::Word(_) => value.is_string(),
            Rule::List(_) | Rule::Set(_) => value.is_array(),
            Rule::Fields(_) | Rule::Named(_) | Rule::Requires(..) => value.is_object(),
            Rule::Port(rule) | Rule::Changed(_, _, rule) => rule.takes_type_of(value),
            Rule::Types(rules) | Rule::Forms(rules) => rules.iter().any(|rule| rule.takes_type_of(value)),
        }
    }

    /// Names the expected type for an error message.
    pub(super) fn type_name(&self) -> String {
        match self {
            Rule::Any => "value".into(),
            Rule::Null => "null".into(),
            Rule::Bool => "boolean".into(),
            Rule::Integer | Rule::Unsigned => "integer".into(),
            Rule::Number => "number".into(),
            Rule::Text | Rule::Duration | Rule::Word(_) => "string".into(),
            Rule::List(_) | Rule::Set(_) => "list".into(),
            Rule::Fields(_) | Rule::Named(_) | Rule::Requires(..) => "mapping".into(),
            Rule::Port(rule) | Rule::Changed(_, _, rule) => rule.type_name(),
            Rule::Forms(rules) => rules.first().map(Rule::type_name).unwrap_or_default(),
            Rule::Types(rules) => {
                let mut names: Vec<String> = rules.iter().map(Rule::type_name).collect();
                let last = names.pop().unwrap_or_default();
                format!("{} or {last}", names.join(", "))
            }
        }
    }
}

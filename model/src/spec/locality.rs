//! The values of `--prefer`.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::ids::BadValue;

/// A set of nodes around the one that balances a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Locality {
    /// That node alone.
    Node,
    /// The nodes with the same value of this label. There are none if that node lacks the label.
    Label(String),
}

impl Locality {
    /// Most localities of a service.
    pub const MAX: usize = 8;

    /// Reads `node,label:zone`, or `none`.
    pub fn parse_list(text: &str) -> Result<Vec<Locality>, BadValue> {
        if text.trim().eq_ignore_ascii_case("none") {
            return Ok(Vec::new());
        }
        text.split(',').map(str::parse).collect()
    }
}

impl FromStr for Locality {
    type Err = BadValue;
    fn from_str(text: &str) -> Result<Self, BadValue> {
        let bad = |why| {
            Err(BadValue::new(
                "preference",
                text,
                why,
                "write node, label:zone or node,label:zone",
            ))
        };
        let is = |text: &str, word| text.trim().eq_ignore_ascii_case(word);
        let label = match text.split_once(':') {
            None if is(text, "node") => return Ok(Locality::Node),
            // Constraints spell a label with this prefix.
            Some((kind, label)) if is(kind, "label") => label.trim().trim_start_matches("node.labels."),
            _ => return bad("is neither node nor label:NAME"),
        };
        let allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
        if label.is_empty() || label.len() > 256 || !label.chars().all(allowed) {
            return bad("needs a label's name, without a value: letters, digits and . _ - /");
        }
        Ok(Locality::Label(label.to_owned()))
    }
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Locality::Node => f.write_str("node"),
            Locality::Label(label) => write!(f, "label:{label}"),
        }
    }
}

impl From<Locality> for String {
    fn from(locality: Locality) -> String {
        locality.to_string()
    }
}

impl TryFrom<String> for Locality {
    type Error = BadValue;
    fn try_from(text: String) -> Result<Self, BadValue> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_as_people_write_them() {
        for (text, json) in [
            (" Node , LABEL: Zone", r#"["node","label:Zone"]"#),
            ("label:node.labels.a.b/c", r#"["label:a.b/c"]"#),
            ("None", "[]"),
        ] {
            let list = Locality::parse_list(text).unwrap();
            assert_eq!(serde_json::to_string(&list).unwrap(), json);
            assert_eq!(serde_json::from_str::<Vec<Locality>>(json).unwrap(), list);
        }
        for text in ["", "zone", "label:", "label:zone=a", "node:n1", "node,none"] {
            assert!(Locality::parse_list(text).is_err(), "{text}");
        }
    }
}

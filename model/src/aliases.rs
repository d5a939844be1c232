//! DNS names of an endpoint, and further names of a service.

use serde::{Deserialize, Serialize};

use crate::{
    ids::BadValue,
    limits::{MAX_ALIAS_BYTES, MAX_TOTAL_ALIAS_BYTES},
};

/// DNS names, in lower case: labels of letters, digits, `-` and `_`, joined by dots. Each has at most 189
/// characters, and all together 480, counting a separator for each. Reverse queries get the first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "Vec<String>")]
pub struct Aliases(Vec<String>);

impl Aliases {
    pub fn names(&self) -> &[String] {
        &self.0
    }

    /// Appends a name unless it is present.
    pub fn add(&mut self, name: &str) -> Result<(), BadValue> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
        if name.len() > MAX_ALIAS_BYTES || !name.split('.').all(is_label) {
            return Err(BadValue::new(
                "alias",
                name,
                "is not a DNS name of at most 189 characters",
                "db-1",
            ));
        }
        let name = name.to_ascii_lowercase();
        if self.0.contains(&name) {
            return Ok(());
        }
        if self.0.iter().chain([&name]).map(|n| n.len() + 1).sum::<usize>() > MAX_TOTAL_ALIAS_BYTES {
            let why = "exceeds the 480 characters of all aliases on one network";
            return Err(BadValue::new("alias", &name, why, "fewer or shorter aliases"));
        }
        self.0.push(name);
        Ok(())
    }

    /// Checks an entry of a service's `literal_aliases`, which may have any characters.
    pub fn check_literal(name: &str) -> Result<(), BadValue> {
        let is_label = |label: &str| (1..=63).contains(&label.len());
        if name.len() > MAX_ALIAS_BYTES
            || !name.split('.').all(is_label)
            || name.bytes().any(|b| b.is_ascii_uppercase())
        {
            let why = "is not a DNS name of at most 189 characters in lower case";
            return Err(BadValue::new("alias", name, why, "db-1"));
        }
        Ok(())
    }

    /// Returns whether the name was present.
    pub fn remove(&mut self, name: &str) -> bool {
        let before = self.0.len();
        self.0.retain(|other| other != name);
        self.0.len() < before
    }

    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| self.0.join(" ").into_bytes())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Aliases> {
        let names: Vec<String> = str::from_utf8(bytes).ok()?.split(' ').map(str::to_owned).collect();
        names.try_into().ok()
    }
}

impl TryFrom<Vec<String>> for Aliases {
    type Error = BadValue;
    fn try_from(names: Vec<String>) -> Result<Aliases, BadValue> {
        let mut aliases = Aliases::default();
        names.iter().try_for_each(|name| aliases.add(name))?;
        Ok(aliases)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked_and_bounded() {
        let mut aliases = Aliases::decode(b"Shop_db.1 shop_DB.1").unwrap();
        assert_eq!(aliases.names(), ["shop_db.1"]);
        for bad in ["", "a b", "a..b", "a.", &"a".repeat(64), &["a"; 96].join(".")] {
            assert!(aliases.add(bad).is_err(), "{bad}");
        }
        assert_eq!((0..100).filter(|n| aliases.add(&format!("{n:09}")).is_ok()).count(), 47);
    }
}

//! Parses and evaluates the query parameter `filters` of Docker's lists and events.
//!
//! The parameter is JSON, such as `{"name": ["web", "db"]}`. An object must match one value of every key.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::{Error, Result};

/// Wanted values by key. A key without values matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, Vec<String>>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    /// From Go's clients. dockerd ignores the booleans.
    Set(BTreeMap<String, bool>),
    /// From docker-py and dockerode.
    List(Option<Vec<String>>),
}

impl Filters {
    /// Parses the parameter, and refuses any key that is not in `allowed`.
    pub fn parse(text: &str, allowed: &[&str]) -> Result<Filters> {
        if matches!(text, "" | "null") {
            return Ok(Filters::default());
        }
        let entries: BTreeMap<String, Values> =
            serde_json::from_str(text).map_err(|_| Error::invalid("invalid filter"))?;

        let mut filters = BTreeMap::new();
        for (key, values) in entries {
            if !allowed.contains(&key.as_str()) {
                return Err(Error::invalid(format!("invalid filter '{key}'")));
            }
            let values = match values {
                Values::Set(set) => set.into_keys().collect(),
                Values::List(list) => list.unwrap_or_default(),
            };
            filters.insert(key, values);
        }
        Ok(Filters(filters))
    }

    pub fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether `matches` accepts one of the values of `key`, or the key has none.
    pub fn any(&self, key: &str, matches: impl FnMut(&str) -> bool) -> bool {
        let values = self.values(key);
        values.is_empty() || values.iter().map(String::as_str).any(matches)
    }

    /// Whether `value` passes the filter `key` by equality.
    pub fn exact(&self, key: &str, value: &str) -> bool {
        self.any(key, |wanted| wanted == value)
    }

    /// Whether `value` passes the filter `key` by prefix. Ignores case, as Swarm's index of names does.
    pub fn prefix(&self, key: &str, value: &str) -> bool {
        self.any(key, |wanted| {
            value
                .get(..wanted.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(wanted))
        })
    }

    /// Whether `labels` pass the filter `key`. Unlike in other filters, every `KEY` and `KEY=VALUE` must match.
    pub fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(key).iter().all(|wanted| match wanted.split_once('=') {
            Some((label, value)) => labels.get(label).is_some_and(|actual| actual == value),
            None => labels.contains_key(wanted),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_mean_the_same() {
        let parse = |text| Filters::parse(text, &["name", "label"]);
        let filters = parse(r#"{"name":{"db":true,"we":true},"label":{"a":true,"b=1":true}}"#).unwrap();
        assert_eq!(parse(r#"{"name":["db","we"],"label":["a","b=1"]}"#).unwrap(), filters);
        assert!(filters.prefix("name", "web") && !filters.exact("name", "web") && filters.exact("id", "x"));
        let mut labels = BTreeMap::from([("b".to_owned(), "1".to_owned())]);
        assert!(!filters.labels("label", &labels));
        labels.insert("a".into(), "2".into());
        assert!(filters.labels("label", &labels));
        assert_eq!(parse(r#"{"bad":["x"]}"#), Err(Error::invalid("invalid filter 'bad'")));
        assert_eq!(parse("{"), Err(Error::invalid("invalid filter")));
    }
}

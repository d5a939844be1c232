//! Label selectors, by which the parameter `label` filters lists and watches. An example is `tier=web,!canary`.

use std::collections::BTreeMap;

use model::{Intent, Name, intent::ObjectKey};
use serde::Deserialize;

pub(crate) type Labels = BTreeMap<String, String>;

pub(crate) static NO_LABELS: Labels = Labels::new();

/// Returns the labels of a service, which also apply to its tasks and endpoints. An unknown service has none.
pub(crate) fn of_service<'a>(intent: &'a Intent, name: Option<&Name>) -> &'a Labels {
    let service = name.and_then(|name| intent.services.get(name));
    service.map_or(&NO_LABELS, |service| &service.spec.labels)
}

pub(crate) fn of_network<'a>(intent: &'a Intent, name: &Name) -> &'a Labels {
    &intent.record(&ObjectKey::Network(name.clone())).labels
}

/// Conditions on labels, all of which must hold.
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Selector(Vec<Term>);

/// One condition: `KEY`, `!KEY`, `KEY=VALUE` or `KEY!=VALUE`.
#[derive(Debug)]
struct Term {
    key: String,
    /// `None`: any value.
    value: Option<String>,
    negated: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not KEY, !KEY, KEY=VALUE or KEY!=VALUE")]
pub(crate) struct BadTerm(String);

impl Term {
    fn parse(text: &str) -> Result<Term, BadTerm> {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (text, None),
        };
        let negated_key = if value.is_some() {
            key.strip_suffix('!')
        } else {
            key.strip_prefix('!')
        };

        let key = negated_key.unwrap_or(key).to_owned();
        if key.is_empty() || key.starts_with('!') {
            return Err(BadTerm(text.to_owned()));
        }
        Ok(Term {
            key,
            value,
            negated: negated_key.is_some(),
        })
    }

    fn matches(&self, labels: &Labels) -> bool {
        let is_present = match &self.value {
            Some(wanted) => labels.get(&self.key) == Some(wanted),
            None => labels.contains_key(&self.key),
        };
        is_present != self.negated
    }
}

impl TryFrom<String> for Selector {
    type Error = BadTerm;
    fn try_from(text: String) -> Result<Self, BadTerm> {
        text.split_terminator(',')
            .map(Term::parse)
            .collect::<Result<_, _>>()
            .map(Selector)
    }
}

impl Selector {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|term| term.matches(labels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_term_must_hold() {
        let labels = Labels::from([("a".into(), "1".into()), ("b".into(), "x=y".into())]);
        let matches = |text: &str| Selector::try_from(text.to_owned()).ok().map(|s| s.matches(&labels));
        assert_eq!(
            ["", "a", "a=1,b=x=y", "!c", "a!=2", "c!=1"].map(matches),
            [Some(true); 6]
        );
        assert_eq!(["c", "a=", "a,c", "!a", "a!=1"].map(matches), [Some(false); 5]);
        assert_eq!(["=1", "!", ",a", "!a=1"].map(matches), [None; 4]);
    }
}

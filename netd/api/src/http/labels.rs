//! The parameter `label` of lists and watches.

use std::collections::BTreeMap;

use model::{Intent, Name, intent::ObjectKey};
use serde::Deserialize;

pub(crate) type Labels = BTreeMap<String, String>;

pub(crate) static NO_LABELS: Labels = Labels::new();

/// Tasks and endpoints have the labels of their service.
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

#[derive(Debug)]
struct Term {
    key: String,
    /// `None`: any value.
    value: Option<String>,
    negated: bool,
}

impl Term {
    fn parse(text: &str) -> Result<Term, String> {
        let (key, value, negated) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned()), key.strip_suffix('!')),
            None => (text, None, text.strip_prefix('!')),
        };
        let key = negated.unwrap_or(key).to_owned();
        if key.is_empty() || key.starts_with('!') {
            return Err(format!("{text:?} is not KEY, !KEY, KEY=VALUE or KEY!=VALUE"));
        }
        Ok(Term {
            key,
            value,
            negated: negated.is_some(),
        })
    }
}

impl TryFrom<String> for Selector {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        text.split_terminator(',')
            .map(Term::parse)
            .collect::<Result<_, _>>()
            .map(Selector)
    }
}

impl Selector {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|term| {
            let fits = |value| term.value.as_ref().is_none_or(|wanted| wanted == value);
            labels.get(&term.key).is_some_and(fits) != term.negated
        })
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

//! What one release can read of one type. It derives from marks in the type's JSON schema:
//!
//! | mark | on | an older client gets |
//! |---|---|---|
//! | `x-since` | a key, by `#[since]` | the object without that key |
//! | `x-since` and `x-older` | a value of an enum, by `#[since]` | the older value |
//! | `x-name` | [`Name`] | null if that is allowed, else the nearest list, map or stream without that entry |
//! | `x-keys-are-names` | a map | the map without that entry |
//! | `x-indivisible` | a list | no shortened list: the entry around the list is left out instead |

use std::collections::{BTreeMap, BTreeSet};

use model::{Name, Release};
use schemars::generate::SchemaSettings;
use serde_json::Value;

use crate::http::signature::SchemaOf;

/// The parts of a type that a release may be unable to read. It has no entry for the others, so they cost nothing.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Vocabulary {
    newer_keys: BTreeSet<String>,
    /// Each newer value of an enum, and the value that stands for it.
    newer_values: BTreeMap<String, Value>,
    /// The client's release, if the value is a name.
    name: Option<Release>,
    /// The same if the keys are names.
    key_names: Option<Release>,
    is_optional_name: bool,
    is_indivisible: bool,
    fields: BTreeMap<String, Vocabulary>,
    /// The items of a list, or the values of a map.
    entries: Option<Box<Vocabulary>>,
}

/// The release that last allowed further names: see [`Name::since`].
const ALL_NAMES: Release = Release(0, 3);

impl Vocabulary {
    /// `None` if the release can read each value of the type.
    pub(super) fn of(schema: SchemaOf, release: Release) -> Option<Vocabulary> {
        let settings = SchemaSettings::draft2020_12().for_serialize();
        let mut generator = settings.with(|s| s.inline_subschemas = true).into_generator();
        Vocabulary::default().with(schema(&mut generator).as_value(), release)
    }

    fn with(mut self, schema: &Value, release: Release) -> Option<Vocabulary> {
        self.add(schema, release);
        (self != Vocabulary::default()).then_some(self)
    }

    fn add(&mut self, schema: &Value, release: Release) {
        let is_newer = |schema: &Value| schema["x-since"].as_str().and_then(Release::read) > Some(release);
        let list = |key: &str| schema[key].as_array().into_iter().flatten();
        let members = |key: &str| schema[key].as_object().into_iter().flatten();
        if let Some(value) = schema["const"].as_str().filter(|_| is_newer(schema)) {
            self.newer_values.insert(value.to_owned(), schema["x-older"].clone());
        }
        if release < ALL_NAMES && schema["x-name"] == true {
            self.name = Some(release);
            self.is_optional_name = list("type").any(|kind| kind == "null");
        }
        if release < ALL_NAMES && schema["x-keys-are-names"] == true {
            self.key_names = Some(release);
        }
        for (key, field) in members("properties") {
            if is_newer(field) {
                self.newer_keys.insert(key.clone());
            } else if let Some(field) = self.fields.remove(key).unwrap_or_default().with(field, release) {
                self.fields.insert(key.clone(), field);
            }
        }
        let by_pattern = members("patternProperties").map(|(_, entry)| entry);
        for entry in by_pattern
            .chain(schema.get("items"))
            .chain(schema.get("additionalProperties"))
        {
            self.entries = self
                .entries
                .take()
                .unwrap_or_default()
                .with(entry, release)
                .map(Box::new);
        }
        self.is_indivisible |= self.entries.is_some() && schema["x-indivisible"] == true;
        // The rules of one alternative find nothing to change in the values of another.
        for alternative in ["oneOf", "anyOf", "allOf"].into_iter().flat_map(list) {
            self.add(alternative, release);
        }
    }

    /// Rewrites `value` for the client. Returns false if it still holds a name that the client cannot read.
    pub(super) fn translate(&self, value: &mut Value) -> bool {
        // The older value may itself be too new for this client.
        while let Some(older) = value.as_str().and_then(|text| self.newer_values.get(text)) {
            value.clone_from(older);
        }
        match value {
            Value::String(text) if is_newer_name(text, self.name) => {
                if self.is_optional_name {
                    *value = Value::Null;
                }
                self.is_optional_name
            }
            Value::Array(items) => {
                let count = items.len();
                items.retain_mut(|item| self.translate_entry(item));
                items.len() == count || !self.is_indivisible
            }
            Value::Object(members) => {
                members.retain(|key, member| self.knows_key(key) && self.translate_entry(member));
                let mut is_readable = true;
                for (key, field) in &self.fields {
                    is_readable &= members.get_mut(key).is_none_or(|member| field.translate(member));
                }
                is_readable
            }
            _ => true,
        }
    }

    fn knows_key(&self, key: &str) -> bool {
        !self.newer_keys.contains(key) && !is_newer_name(key, self.key_names)
    }

    fn translate_entry(&self, entry: &mut Value) -> bool {
        self.entries.as_ref().is_none_or(|entries| entries.translate(entry))
    }

    /// Undoes [`Vocabulary::translate`] in a client's edit of `had`, wherever the client has not set a value itself.
    pub(super) fn restore(&self, had: &Value, sent: &mut Value) {
        let mut seen = had.clone();
        self.translate(&mut seen);
        match (had, sent) {
            (_, sent) if *sent == seen => sent.clone_from(had),
            (Value::Array(had), Value::Array(sent)) => self.restore_items(had, sent),
            (Value::Object(had), Value::Object(sent)) => {
                for (key, had) in had {
                    let inner = self.fields.get(key).or(self.entries.as_deref());
                    match (sent.get_mut(key), inner) {
                        (Some(sent), Some(inner)) => inner.restore(had, sent),
                        (None, _) if seen.get(key).is_none() => drop(sent.insert(key.clone(), had.clone())),
                        (None, Some(inner)) => sent.extend(inner.unseen_part(had).map(|part| (key.clone(), part))),
                        (_, None) => {}
                    }
                }
            }
            _ => {}
        }
    }

    fn restore_items(&self, had: &[Value], sent: &mut Vec<Value>) {
        for (index, item) in had.iter().enumerate() {
            let mut seen = item.clone();
            let is_readable = self.translate_entry(&mut seen);
            match sent.iter_mut().find(|sent| **sent == seen) {
                Some(sent) => sent.clone_from(item),
                // At its old place: a task's first network differs from the others.
                None if !is_readable => sent.insert(index.min(sent.len()), item.clone()),
                None => {}
            }
        }
    }

    /// What remains of a field that the client has omitted, as it does with an empty one.
    fn unseen_part(&self, had: &Value) -> Option<Value> {
        let empty = match had {
            Value::Array(_) => Value::Array(Vec::new()),
            Value::Object(_) => Value::Object(serde_json::Map::new()),
            _ => Value::Null,
        };
        let mut part = empty.clone();
        self.restore(had, &mut part);
        (part != empty).then_some(part)
    }
}

fn is_newer_name(text: &str, client: Option<Release>) -> bool {
    client.is_some_and(|client| text.parse::<Name>().is_ok_and(|name| name.since() > client))
}

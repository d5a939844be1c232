//! Rewrites JSON so that a client of an older release can parse it, and undoes that in the client's updates.
//!
//! A [`Vocabulary`] describes what one release can read of one type. It derives from marks in the type's JSON schema:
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
    /// Derives the vocabulary of a type. Returns `None` if the release can read each of its values.
    pub(super) fn of(schema: SchemaOf, release: Release) -> Option<Vocabulary> {
        let settings = SchemaSettings::draft2020_12().for_serialize();
        let mut generator = settings.with(|s| s.inline_subschemas = true).into_generator();
        Vocabulary::default().with(schema(&mut generator).as_value(), release)
    }

    /// Adds the rules of `schema`. Returns `None` if there are still no rules at all.
    fn with(mut self, schema: &Value, release: Release) -> Option<Vocabulary> {
        self.add(schema, release);
        (self != Vocabulary::default()).then_some(self)
    }

    /// Adds a rule for each mark in `schema` that concerns `release`, recursively.
    fn add(&mut self, schema: &Value, release: Release) {
        if let Some(value) = schema["const"].as_str()
            && is_newer(schema, release)
        {
            self.newer_values.insert(value.to_owned(), schema["x-older"].clone());
        }
        if release < ALL_NAMES && schema["x-name"] == true {
            self.name = Some(release);
            self.is_optional_name = array_items(&schema["type"]).any(|kind| kind == "null");
        }
        if release < ALL_NAMES && schema["x-keys-are-names"] == true {
            self.key_names = Some(release);
        }

        for (key, field) in object_members(&schema["properties"]) {
            if is_newer(field, release) {
                self.newer_keys.insert(key.clone());
            } else if let Some(field) = self.fields.remove(key).unwrap_or_default().with(field, release) {
                self.fields.insert(key.clone(), field);
            }
        }

        let by_pattern = object_members(&schema["patternProperties"]).map(|(_, entry)| entry);
        for entry in by_pattern
            .chain(schema.get("items"))
            .chain(schema.get("additionalProperties"))
        {
            let entries = self.entries.take().unwrap_or_default();
            self.entries = entries.with(entry, release).map(Box::new);
        }
        self.is_indivisible |= self.entries.is_some() && schema["x-indivisible"] == true;

        // The rules of one alternative find nothing to change in the values of another.
        for alternative in ["oneOf", "anyOf", "allOf"]
            .into_iter()
            .flat_map(|key| array_items(&schema[key]))
        {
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

    /// Undoes [`Vocabulary::translate`] in a client's edit of `stored`, wherever the client has not set a value itself.
    pub(super) fn restore(&self, stored: &Value, sent: &mut Value) {
        let mut visible = stored.clone();
        self.translate(&mut visible);

        match (stored, sent) {
            (_, sent) if *sent == visible => sent.clone_from(stored),
            (Value::Array(stored), Value::Array(sent)) => self.restore_items(stored, sent),
            (Value::Object(stored), Value::Object(sent)) => {
                for (key, stored) in stored {
                    let inner = self.fields.get(key).or(self.entries.as_deref());
                    match (sent.get_mut(key), inner) {
                        (Some(sent), Some(inner)) => inner.restore(stored, sent),
                        // The client never saw this key.
                        (None, _) if visible.get(key).is_none() => {
                            sent.insert(key.clone(), stored.clone());
                        }
                        (None, Some(inner)) => sent.extend(inner.unseen_part(stored).map(|part| (key.clone(), part))),
                        (_, None) => {}
                    }
                }
            }
            _ => {}
        }
    }

    /// Restores the items of a list that the client has left unchanged, or could not see.
    fn restore_items(&self, stored: &[Value], sent: &mut Vec<Value>) {
        for (index, item) in stored.iter().enumerate() {
            let mut visible = item.clone();
            let is_readable = self.translate_entry(&mut visible);
            match sent.iter_mut().find(|sent| **sent == visible) {
                Some(sent) => sent.clone_from(item),
                // At its old place: a task's first network differs from the others.
                None if !is_readable => sent.insert(index.min(sent.len()), item.clone()),
                None => {}
            }
        }
    }

    /// What remains of a field that the client has omitted, as it does with an empty one.
    fn unseen_part(&self, stored: &Value) -> Option<Value> {
        let empty = match stored {
            Value::Array(_) => Value::Array(Vec::new()),
            Value::Object(_) => Value::Object(serde_json::Map::new()),
            _ => Value::Null,
        };
        let mut part = empty.clone();
        self.restore(stored, &mut part);
        (part != empty).then_some(part)
    }
}

/// Returns whether `schema` is marked as added after `release`.
fn is_newer(schema: &Value, release: Release) -> bool {
    schema["x-since"].as_str().and_then(Release::read) > Some(release)
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn object_members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns whether `text` is a name whose syntax the client's release rejects.
fn is_newer_name(text: &str, client: Option<Release>) -> bool {
    client.is_some_and(|client| text.parse::<Name>().is_ok_and(|name| name.since() > client))
}

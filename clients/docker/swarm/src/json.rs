//! Reads JSON as Go's decoder does: fields match without case, unknown fields are ignored, and null means absent.
//!
//! Keys of maps keep their case. serde reads a struct with `#[serde(flatten)]` as a map, so avoid that attribute.

use std::collections::BTreeMap;

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, Error as _, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::Value;

use crate::{Error, Result};

/// Deserializes a request body. An empty body counts as null.
pub fn from_slice<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    match body.trim_ascii() {
        [] => from_value(&Value::Null),
        text => from_value(&serde_json::from_slice(text).map_err(invalid_json)?),
    }
}

pub fn from_value<T: DeserializeOwned>(value: &Value) -> Result<T> {
    T::deserialize(Lenient { key: "", value }).map_err(invalid_json)
}

/// Returns the field `name` of an object, or null. Prefers the exact spelling, and otherwise ignores case.
pub fn field<'v>(object: &'v Value, name: &str) -> &'v Value {
    if let Some(value) = object.get(name) {
        return value;
    }
    object
        .as_object()
        .and_then(|fields| fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)))
        .map_or(&Value::Null, |(_, value)| value)
}

/// Follows a path of keys through nested objects, ignoring case.
pub fn field_mut<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |value, wanted| {
        let mut fields = value.as_object_mut()?.iter_mut();
        fields.find_map(|(key, field)| key.eq_ignore_ascii_case(wanted).then_some(field))
    })
}

/// Go's `omitempty`, for `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn invalid_json(error: serde_json::Error) -> Error {
    Error::invalid(format!("invalid JSON: {error}"))
}

/// A deserializer over a JSON value that applies Go's rules at every level.
#[derive(Clone, Copy)]
struct Lenient<'v> {
    /// The nearest key above the value, for errors.
    key: &'v str,
    value: &'v Value,
}

type Visited<'v, V> = serde_json::Result<<V as Visitor<'v>>::Value>;

fn visit_entries<'v, V: Visitor<'v>>(
    entries: impl Iterator<Item = (&'v str, &'v Value)>,
    visitor: V,
) -> Visited<'v, V> {
    visitor.visit_map(MapDeserializer::new(
        entries.map(|(key, value)| (key, Lenient { key, value })),
    ))
}

impl<'v> IntoDeserializer<'v, serde_json::Error> for Lenient<'v> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'v> Deserializer<'v> for Lenient<'v> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'v>>(self, visitor: V) -> Visited<'v, V> {
        let key = self.key;
        match self.value {
            Value::Array(items) => {
                visitor.visit_seq(SeqDeserializer::new(items.iter().map(|value| Lenient { key, value })))
            }
            Value::Object(map) => visit_entries(map.iter().map(|(key, value)| (key.as_str(), value)), visitor),
            plain => plain
                .deserialize_any(visitor)
                .map_err(|e| Self::Error::custom(format!("{key}: {e}"))),
        }
    }

    fn deserialize_struct<V: Visitor<'v>>(
        self,
        name: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Visited<'v, V> {
        if !self.value.is_object() && !self.value.is_null() {
            return Err(Self::Error::custom(format!("{name} must be an object")));
        }

        let mut known = BTreeMap::new();
        for (key, value) in self.value.as_object().into_iter().flatten() {
            let Some(field) = fields.iter().find(|field| field.eq_ignore_ascii_case(key)) else {
                continue;
            };
            // Go takes the last of two spellings. A client that edits a response appends its own, so the unusual
            // spelling wins here.
            let is_overridden = field == key && known.contains_key(field);
            if !value.is_null() && !is_overridden {
                known.insert(*field, value);
            }
        }

        visit_entries(known.into_iter(), visitor)
    }

    fn deserialize_option<V: Visitor<'v>>(self, visitor: V) -> Visited<'v, V> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_string<V: Visitor<'v>>(self, visitor: V) -> Visited<'v, V> {
        match self.value {
            Value::Null => visitor.visit_str(""),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'v>>(self, _: &str, visitor: V) -> Visited<'v, V> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'v>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Visited<'v, V> {
        self.value.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        <W: Visitor<'v>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct seq tuple tuple_struct map
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, serde::Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Spec {
        name: String,
        labels: BTreeMap<String, String>,
        parts: Vec<Spec>,
    }

    #[test]
    fn fields_ignore_case_and_labels_keep_it() {
        let text = br#"{"Labels":null,"x":1,"PARTS":[{"Name":"old","name":"new","labels":{"name":"1","NAME":null}}]}"#;
        let part = from_slice::<Spec>(text).unwrap().parts.remove(0);
        assert_eq!(
            [&part.name, &part.labels["name"], &part.labels["NAME"]],
            ["new", "1", ""]
        );
        let refusal = from_slice::<Spec>(br#"{"Parts":[{"name":1}]}"#).unwrap_err();
        assert!(refusal.message.starts_with("invalid JSON: Name: "), "{refusal}");
        assert!(from_slice::<Spec>(b"[]").is_err());
    }
}

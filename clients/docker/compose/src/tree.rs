//! Accessors for a document that is held as a [`Value`].
//!
//! The schema has checked the types already, so none of these fails: an absent value reads as an empty one.

use serde_json::{Map, Value};

/// Returns the string, or `""`.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a list.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Iterates over the entries of a mapping.
pub(crate) fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Iterates over the mapping at `key`. Unlike mutable indexing, it does not create the key.
pub(crate) fn entries_mut<'a>(value: &'a mut Value, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> {
    value.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten()
}

/// Returns a number without its fraction, or `None` for any other value.
pub(crate) fn integer(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| value.as_f64().map(|number| number as i64))
}

/// Returns the string, or `default` if it is absent or empty.
pub(crate) fn text_or<'a>(value: &'a Value, default: &'a str) -> &'a str {
    value.as_str().filter(|text| !text.is_empty()).unwrap_or(default)
}

/// Converts a section if the file has it.
pub(crate) fn if_present(value: &Value, convert: impl FnOnce(&Value) -> Value) -> Value {
    if value.is_null() { Value::Null } else { convert(value) }
}

/// Whether the value is empty in Go's sense, which includes `false` and 0.
pub(crate) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Drops an object's empty fields, like Go's `omitempty`.
pub(crate) fn omit_empty(object: Value) -> Value {
    omit_empty_except(&[], object)
}

/// Like [`omit_empty`], but drops the fields in `kept` only if they are null.
pub(crate) fn omit_empty_except(kept: &[&str], mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, value| !is_empty(value) || (!value.is_null() && kept.contains(&key.as_str())));
    }
    object
}

/// Formats a scalar as Go prints it: very large and very small floats get an exponent. Null becomes `""`.
pub(crate) fn scalar_to_string(value: &Value) -> String {
    match (value, value.as_f64()) {
        (Value::Null, _) => String::new(),
        (Value::String(text), _) => text.clone(),
        (_, Some(number)) if value.is_f64() => {
            let scientific = format!("{number:e}");
            let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
            match exponent.parse::<i32>().unwrap_or_default() {
                -4..6 => number.to_string(),
                exponent => format!("{digits}e{exponent:+03}"),
            }
        }
        _ => value.to_string(),
    }
}

/// Reads a mapping or a list of `KEY=VALUE`. A key without a value gets `unset`.
pub(crate) fn pairs(value: &Value, unset: &Value) -> Map<String, Value> {
    let listed = items(value).iter().map(text).map(|pair| match pair.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.into()),
        None => (pair.to_owned(), unset.clone()),
    });
    let mapped = entries(value).map(|(key, value)| match value {
        Value::Null => (key.clone(), unset.clone()),
        _ => (key.clone(), scalar_to_string(value).into()),
    });
    listed.chain(mapped).collect()
}

/// Iterates over the list at `key`, without creating the key.
pub(crate) fn items_mut<'a>(value: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut Value> {
    value.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Appends to a list that may be absent.
pub(crate) fn push(list: &mut Value, item: impl Into<Value>) {
    match list {
        Value::Array(list) => list.push(item.into()),
        absent => *absent = Value::Array(vec![item.into()]),
    }
}

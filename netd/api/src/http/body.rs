//! Extracts JSON bodies from requests.
//!
//! A body is checked against the JSON schema of its type, so that an error can name the field, the expected
//! type and an example of a valid value.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use axum::{
    body::Bytes,
    extract::{FromRequest, Request},
};
use model::{
    Code,
    text::{self, NotText},
};
use netd_util::IgnorePoison;
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use serde_path_to_error::Segment;

use super::answer::{Fail, MAX_BODY};

/// A JSON body, whatever its Content-Type. An empty one counts as `{}`.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned + JsonSchema, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Fail;
    async fn from_request(req: Request, _: &S) -> Result<Self, Fail> {
        decode(&read_body(req).await?).map(Body)
    }
}

/// Like [`Body`], with the JSON that shows which fields the client gave.
pub(crate) struct BodyWithJson<T>(pub(crate) T, pub(crate) Value);

impl<T: DeserializeOwned + JsonSchema, S: Send + Sync> FromRequest<S> for BodyWithJson<T> {
    type Rejection = Fail;
    async fn from_request(req: Request, _: &S) -> Result<Self, Fail> {
        let bytes = read_body(req).await?;
        Ok(BodyWithJson(decode(&bytes)?, decode(&bytes)?))
    }
}

async fn read_body(req: Request) -> Result<Bytes, Fail> {
    Bytes::from_request(req, &()).await.map_err(|e| {
        Fail::new(
            Code::Invalid,
            format!("the body cannot be read: {e}"),
            format!("at most {MAX_BODY} bytes of JSON"),
        )
    })
}

/// Checks a body against the schema of `T`, and deserialises it.
///
/// This function compiles once for each type of body, so it leaves all that it can to non-generic ones.
pub(crate) fn decode<T: DeserializeOwned + JsonSchema>(bytes: &[u8]) -> Result<T, Fail> {
    let schema = cached_schema(T::schema_id(), SchemaGenerator::into_root_schema_for::<T>);
    let text = validate(bytes, &schema)?;
    serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(&text))
        .map_err(|e| invalid_value(&schema, &e))
}

/// Returns the JSON text of a body, if it parses and its values have the types that `schema` allows.
fn validate<'a>(bytes: &'a [u8], schema: &Value) -> Result<Cow<'a, str>, Fail> {
    let text = json_text(bytes)?;
    let value: Value = serde_json::from_str(&text).map_err(|e| refusal("", &format!("is not JSON: {e}"), schema))?;
    // serde alone would read an array as the fields of a struct in their order.
    check_types(schema, &value, "")?;
    Ok(text)
}

/// Strips a UTF-8 byte order mark, and replaces an empty body with `{}`.
///
/// Refuses UTF-16, since the checks that read a body before its handler would find no JSON in it.
fn json_text(bytes: &[u8]) -> Result<Cow<'_, str>, Fail> {
    let why = match text::decode_verbatim(bytes) {
        Ok(text) if text.trim_ascii().is_empty() => return Ok("{}".into()),
        Ok(text) if !text::is_utf16(bytes) => return Ok(text),
        Err(NotText::Encoding(line)) => format!("the body is not JSON: line {line} is not UTF-8"),
        Ok(_) | Err(NotText::Utf16 | NotText::Binary) => "the body is UTF-16 or binary".to_owned(),
    };
    Err(Fail::new(Code::Invalid, why, "send JSON in UTF-8"))
}

/// Returns the schema `id` with all references inlined. Calls `generate` only the first time.
fn cached_schema(id: Cow<'static, str>, generate: fn(SchemaGenerator) -> Schema) -> Arc<Value> {
    static SCHEMAS: Mutex<BTreeMap<Cow<'static, str>, Arc<Value>>> = Mutex::new(BTreeMap::new());

    let mut schemas = SCHEMAS.lock().ignore_poison();
    let schema = schemas.entry(id).or_insert_with(|| {
        let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
        Arc::new(generate(settings.into_generator()).to_value())
    });
    schema.clone()
}

/// Returns the alternatives of an enum or option, or else the schema itself.
fn alternatives(schema: &Value) -> Vec<&Value> {
    match schema["oneOf"].as_array().or(schema["anyOf"].as_array()) {
        Some(options) => options.iter().flat_map(alternatives).collect(),
        None => vec![schema],
    }
}

/// The JSON types that a schema allows; empty if it does not say.
fn allowed_types(schema: &Value) -> Vec<&str> {
    let named = alternatives(schema).into_iter().flat_map(|form| match &form["type"] {
        Value::Array(several) => several.as_slice(),
        one => std::slice::from_ref(one),
    });
    let mut types: Vec<&str> = named.map(Value::as_str).collect::<Option<_>>().unwrap_or_default();
    types.dedup();
    types
}

/// Returns the schema of a struct's field, or of a map's values.
fn field_schema<'s>(schema: &'s Value, name: &str) -> Option<&'s Value> {
    alternatives(schema).into_iter().find_map(|form| {
        let map_values = form.get("additionalProperties").filter(|values| values.is_object());
        form["properties"].get(name).or(map_values)
    })
}

fn item_schema(schema: &Value) -> Option<&Value> {
    alternatives(schema).into_iter().find_map(|form| form.get("items"))
}

/// Checks the JSON types of `value` recursively. `path` locates it in the body, as in `.ports[0]`.
fn check_types(schema: &Value, value: &Value, path: &str) -> Result<(), Fail> {
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let allowed = allowed_types(schema);
    let is_allowed =
        allowed.is_empty() || allowed.contains(&found) || (found == "integer" && allowed.contains(&"number"));
    if !is_allowed {
        let why = format!("must be of type {}, not {found}", allowed.join(" or "));
        return Err(refusal(path, &why, schema));
    }

    for (name, value) in value.as_object().into_iter().flatten() {
        if let Some(schema) = field_schema(schema, name) {
            check_types(schema, value, &format!("{path}.{name}"))?;
        }
    }
    if let (Some(list), Some(schema)) = (value.as_array(), item_schema(schema)) {
        for (index, value) in list.iter().enumerate() {
            check_types(schema, value, &format!("{path}[{index}]"))?;
        }
    }
    Ok(())
}

/// Converts serde's error into one about the innermost field that the schema knows.
fn invalid_value(mut schema: &Value, error: &serde_path_to_error::Error<serde_json::Error>) -> Fail {
    let mut path = String::new();
    for segment in error.path() {
        let (inner, step) = match segment {
            Segment::Seq { index } => (item_schema(schema), format!("[{index}]")),
            Segment::Map { key } | Segment::Enum { variant: key } => (field_schema(schema, key), format!(".{key}")),
            Segment::Unknown => break,
        };
        let Some(inner) = inner else { break };
        schema = inner;
        path.push_str(&step);
    }

    // The path says more than serde's line and column.
    let why = error.inner().to_string();
    let why = why.rsplit_once(" at line ").map_or(why.as_str(), |(why, _)| why);
    refusal(&path, &format!("is not valid: {why}"), schema)
}

fn refusal(path: &str, why: &str, schema: &Value) -> Fail {
    let subject = path
        .strip_prefix('.')
        .map_or_else(|| "the body".to_owned(), |path| format!("field {path}"));
    Fail::new(
        Code::Invalid,
        format!("{subject} {why}"),
        format!("a value such as {}", example_value(schema)),
    )
}

/// Makes up a value for an error's hint, preferring one that the schema itself gives.
fn example_value(schema: &Value) -> Value {
    let form = alternatives(schema).first().copied().unwrap_or(schema);
    let given = [&form["examples"][0], &form["const"], &form["enum"][0]];
    if let Some(given) = given.into_iter().find(|value| !value.is_null()) {
        return given.clone();
    }

    match allowed_types(form).first().copied() {
        Some("array") => json!([example_value(&form["items"])]),
        Some("object") if form["additionalProperties"].is_object() => {
            json!({ "key": example_value(&form["additionalProperties"]) })
        }
        _ if !schema["default"].is_null() => schema["default"].clone(),
        Some("object") => {
            let required = form["required"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            required
                .map(|name| (name, example_value(&form["properties"][name])))
                .collect()
        }
        Some("boolean") => json!(true),
        Some("integer" | "number") => json!(1),
        _ => json!("text"),
    }
}

#[cfg(test)]
mod tests {
    use model::ServiceSpec;

    use super::*;

    #[test]
    fn an_error_names_field_form_and_example() {
        for (body, message, hint) in [
            ("[]", "the body must be of type object, not array", "{}"),
            (
                r#"{"restart":[]}"#,
                "field restart must be of type object, not array",
                "delay_ms",
            ),
            (
                r#"{"health":{"probe":{"tcp":[80]}}}"#,
                "field health.probe.tcp must be of type object",
                r#"{"port":1}"#,
            ),
            (
                r#"{"publish":["80:8080"]}"#,
                "field publish[0] must be of type object, not string",
                r#""target":8080"#,
            ),
            (
                r#"{"env":["A=1"]}"#,
                "field env must be of type object",
                r#"{"key":"text"}"#,
            ),
            (
                r#"{"command":"srv"}"#,
                "field command must be of type array",
                r#"["text"]"#,
            ),
            (r#"{"replicas":-1}"#, "field replicas is not valid", "such as 1"),
            (
                r#"{"replica":1}"#,
                "the body is not valid: unknown field `replica`",
                "{}",
            ),
            (r#"{"replicas":1,"replicas":2}"#, "duplicate field `replicas`", ""),
            ("{'a':1}", "the body is not JSON", "{}"),
            ("{\0}\0", "UTF-16", "UTF-8"),
        ] {
            let e = decode::<ServiceSpec>(body.as_bytes()).unwrap_err().0;
            assert!(e.message.contains(message) && e.hint.contains(hint), "{body}: {e:?}");
        }
    }

    #[test]
    fn another_encoding_is_refused() {
        for (body, cause) in [
            (&b"\xff\xfe{\0}\0"[..], "UTF-16"),
            (b"{\"\xfc\":1}", "line 1 is not UTF-8"),
        ] {
            let e = decode::<ServiceSpec>(body).unwrap_err().0;
            assert!(e.message.contains(cause), "{e:?}");
        }
    }

    #[test]
    fn blanks_and_a_byte_order_mark_change_nothing() {
        let whole = serde_json::to_string(&ServiceSpec::default()).unwrap();
        for body in ["", "\r\n", "\u{feff}{}\r\n", &whole] {
            assert_eq!(decode::<ServiceSpec>(body.as_bytes()).unwrap(), ServiceSpec::default());
        }
    }
}

//! Replaces `$NAME` and `${NAME:-default}` in the values of a document.
//!
//! A substituted value is a string, so it is then cast to the type that its key requires. The rules and the
//! messages are those of Docker's client, except that it overlooks many faulty references.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex_lite::Regex;
use serde_json::Value;

use crate::error::{Error, Result, refuse};
use crate::units;

/// The environment of the command.
pub type Variables = BTreeMap<String, String>;

/// Bounds the work for references within the default of another. Each level reads the rest of the text again.
const MAX_NESTING: usize = 16;

/// Matches `$$`, `$EXPRESSION` (group 1), `${EXPRESSION}` (group 2), or a stray `$`.
static REFERENCE: LazyLock<Regex> = LazyLock::new(|| {
    let expression = r"([A-Za-z_]\w*(?::?[-?][^}]*)?)";
    Regex::new(&format!(r"\$(?:\$|{expression}|\{{{expression}\}})?")).expect("a valid pattern")
});

/// Interpolates all strings below `value`. `path` holds the keys that lead to it, with `[]` for an item of a
/// list.
pub(crate) fn interpolate(value: &mut Value, path: &[&str], variables: &Variables) -> Result<()> {
    match value {
        Value::Object(map) => {
            for (key, item) in map {
                interpolate(item, &[path, &[key]].concat(), variables)?;
            }
        }
        Value::Array(list) => {
            for item in list {
                interpolate(item, &[path, &["[]"]].concat(), variables)?;
            }
        }
        Value::String(template) if template.contains('$') => {
            let place = path.join(".");
            let text = substitute(template, variables).map_err(|Error { message: cause, .. }| {
                let advice = "you may need to escape any $ with another $";
                Error::new(format!("invalid interpolation format for {place}: {cause:?}; {advice}"))
            })?;
            *value = cast(&text, path).map_err(|e| {
                e.context(format!(
                    "error while interpolating {place}: failed to cast to expected type"
                ))
            })?;
        }
        _ => {}
    }
    Ok(())
}

/// Doubles each `$`, so that interpolation restores the document.
pub(crate) fn escape(value: &mut Value) {
    match value {
        Value::Object(map) => map.values_mut().for_each(escape),
        Value::Array(list) => list.iter_mut().for_each(escape),
        Value::String(text) => *text = text.replace('$', "$$"),
        _ => {}
    }
}

/// Replaces the references in one string.
fn substitute(template: &str, variables: &Variables) -> Result<String> {
    let mut text = String::new();
    let mut copied = 0;
    for found in REFERENCE.captures_iter(template) {
        let Some(whole) = found.get(0) else { continue };
        text.push_str(&template[copied..whole.start()]);
        copied = whole.end();
        match found.get(1).or(found.get(2)) {
            Some(expression) => text.push_str(&evaluate(expression.as_str(), variables)?),
            None if whole.as_str() == "$$" => text.push('$'),
            None => return Err(Error::new(template.to_owned())),
        }
    }
    Ok(text + &template[copied..])
}

/// Evaluates `NAME`, `NAME-default` or `NAME?error`. With a colon before the operator, an empty variable
/// counts as unset.
fn evaluate(expression: &str, variables: &Variables) -> Result<String> {
    let (name, rest) = expression.split_at(expression.find([':', '-', '?']).unwrap_or(expression.len()));
    let value = variables
        .get(name)
        .filter(|value| !(value.is_empty() && rest.starts_with(':')));
    match (value, rest.trim_start_matches(':').split_at_checked(1)) {
        (Some(value), _) => Ok(value.clone()),
        (None, Some(("?", why))) => refuse!("required variable {name} is missing a value: {why}"),
        (None, Some((_, default))) => {
            if default.matches("${").count() > MAX_NESTING {
                refuse!("the default of {name} has more than {MAX_NESTING} references within each other");
            }
            // References do not nest, so the default stays as it is. A required variable in it must still be set.
            for nested in REFERENCE
                .captures_iter(&format!("{default}}}"))
                .filter_map(|found| found.get(2))
            {
                evaluate(nested.as_str(), variables)?;
            }
            Ok(default.to_owned())
        }
        (None, None) => Ok(String::new()),
    }
}

/// Converts `text` to a number or a boolean if the key at `path` requires one.
fn cast(text: &str, path: &[&str]) -> Result<Value> {
    match path {
        ["services", _, key @ ..] => cast_in_service(text, key),
        ["networks", _, "internal" | "attachable"]
        | ["networks" | "volumes" | "secrets" | "configs", _, "external"] => parse_boolean(text),
        _ => Ok(text.into()),
    }
}

fn cast_in_service(text: &str, key: &[&str]) -> Result<Value> {
    match key {
        // The guard keeps a label that happens to be named `parallelism` a string.
        ["configs" | "secrets", "[]", "mode"]
        | ["deploy", "replicas"]
        | ["deploy", _, "parallelism" | "max_attempts" | "max_replicas_per_node"]
        | ["healthcheck", "retries"]
        | ["oom_score_adj"]
        | ["ports", "[]", "target" | "published"]
        | ["ulimits", _, ..]
            if !key.contains(&"labels") =>
        {
            match text.parse::<i64>() {
                Ok(number) => Ok(number.into()),
                Err(_) => refuse!("strconv.Atoi: parsing {text:?}: invalid syntax"),
            }
        }
        ["deploy", "update_config" | "rollback_config", "max_failure_ratio"] => {
            units::parse_float(text).map(Value::from)
        }
        ["healthcheck", "disable"]
        | ["privileged" | "read_only" | "stdin_open" | "tty"]
        | ["volumes", "[]", "read_only"]
        | ["volumes", "[]", "volume", "nocopy"] => parse_boolean(text),
        _ => Ok(text.into()),
    }
}

fn parse_boolean(text: &str) -> Result<Value> {
    match text.to_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Ok(true.into()),
        "false" | "no" | "n" | "off" => Ok(false.into()),
        _ => refuse!("invalid boolean: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deeply_nested_references_are_refused_at_once() {
        let nested = |depth| substitute(&format!("{}}}", "${A-".repeat(depth)), &Variables::new());
        assert!(nested(MAX_NESTING).is_ok());
        assert!(nested(50_000).unwrap_err().message.contains("within each other"));
    }

    #[test]
    fn every_faulty_reference_fails() {
        let variables = Variables::from([("NAME".into(), "etc".into()), ("EMPTY".into(), String::new())]);
        for (template, expected) in [
            ("${DATA:?why}/${NAME}:/d", None),
            ("${EMPTY:?why}/$NAME", None),
            ("${DATA?why}$$", None),
            ("${DATA:?set the data-directory}", None),
            ("${DATA?as in x:-y}", None),
            ("${DIR:-${DATA:?why}}", None),
            ("${DATA/a/b}/${NAME}", None),
            ("$(date) $NAME", None),
            ("${NAME:?must-be-set}", Some("etc")),
            ("${NAME-a:-b}", Some("etc")),
            ("${DATA:-who?}/${EMPTY?why}$$${NAME}.", Some("who?/$etc.")),
            ("${EMPTY-a}${EMPTY:--1}$DATA", Some("-1")),
        ] {
            assert_eq!(substitute(template, &variables).ok().as_deref(), expected, "{template}");
        }
    }
}

//! Replaces `$NAME` and `${NAME:-default}` in the values of a document.
//!
//! A substituted value is a string, so it is then cast to the type that its key requires. The rules and the
//! messages are those of Docker's client.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex_lite::{Captures, Regex};
use serde_json::Value;

use crate::error::{Error, Result, refuse};
use crate::units;

/// The environment of the command.
pub type Variables = BTreeMap<String, String>;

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

/// Replaces the references in one string. As in Docker's client, only the last one can fail, and an earlier
/// faulty one becomes empty.
fn substitute(template: &str, variables: &Variables) -> Result<String> {
    let mut last_result = Ok(String::new());
    let text = REFERENCE.replace_all(template, |found: &Captures| {
        last_result = match found.get(1).or(found.get(2)) {
            Some(expression) => evaluate(expression.as_str(), variables),
            None if &found[0] == "$$" => return "$".to_owned(),
            None => Err(Error::new(template.to_owned())),
        };
        last_result.clone().unwrap_or_default()
    });
    last_result.map(|_| text.into_owned())
}

/// What an operator yields if its variable is unset.
enum IfUnset {
    UseOperand,
    Fail,
}

/// An operator between a variable's name and an operand.
struct Operator {
    symbol: &'static str,
    empty_is_unset: bool,
    if_unset: IfUnset,
}

/// In the order in which they are searched for. Each form with a colon precedes the one that it contains.
const OPERATORS: [Operator; 4] = [
    Operator {
        symbol: ":-",
        empty_is_unset: true,
        if_unset: IfUnset::UseOperand,
    },
    Operator {
        symbol: "-",
        empty_is_unset: false,
        if_unset: IfUnset::UseOperand,
    },
    Operator {
        symbol: ":?",
        empty_is_unset: true,
        if_unset: IfUnset::Fail,
    },
    Operator {
        symbol: "?",
        empty_is_unset: false,
        if_unset: IfUnset::Fail,
    },
];

/// Evaluates `NAME`, `NAME-default` or `NAME?error`. With a colon before the operator, an empty variable
/// counts as unset.
fn evaluate(expression: &str, variables: &Variables) -> Result<String> {
    for operator in OPERATORS {
        let Some((name, operand)) = expression.split_once(operator.symbol) else {
            continue;
        };
        let value = match variables.get(name) {
            Some(value) if value.is_empty() && operator.empty_is_unset => None,
            value => value,
        };
        return match (value, operator.if_unset) {
            (Some(value), _) => Ok(value.clone()),
            (None, IfUnset::UseOperand) => Ok(operand.to_owned()),
            (None, IfUnset::Fail) => Err(Error::new(format!(
                "required variable {name} is missing a value: {operand}"
            ))),
        };
    }
    Ok(variables.get(expression).cloned().unwrap_or_default())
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

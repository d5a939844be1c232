//! The types of unquoted scalars.

use std::sync::LazyLock;

use regex_lite::Regex;
use serde_json::Value;

pub(super) fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => number(text).unwrap_or_else(|| text.into()),
    }
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let text = text.replace('_', "").to_lowercase();
    integer(&text).or_else(|| text.parse::<f64>().ok().filter(|n| n.is_finite()).map(Value::from))
}

fn integer(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (digits, radix) = match unsigned.split_at_checked(2) {
        _ if unsigned.contains('+') => return None,
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ if unsigned.starts_with('0') => (unsigned, 8),
        _ => (unsigned, 10),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    match text.starts_with('-') {
        true => 0i64.checked_sub_unsigned(magnitude).map(Value::from),
        false => Some(magnitude.into()),
    }
}

/// Docker's client rewrites an unquoted date, or a time in UTC, in Go's notation.
pub(super) fn timestamp(text: &str) -> Option<String> {
    static TIMESTAMP: LazyLock<Regex> = LazyLock::new(|| {
        let date = r"\d{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01])";
        Regex::new(&format!(r"^({date})(?:T(\d\d:\d\d:\d\d)Z| (\d\d:\d\d:\d\d))?$")).expect("a valid pattern")
    });
    let parts = TIMESTAMP.captures(text)?;
    let time = parts.get(2).or(parts.get(3)).map_or("00:00:00", |time| time.as_str());
    Some(format!("{} {time} +0000 UTC", &parts[1]))
}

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

/// Docker's client rewrites an unquoted date or time in Go's notation.
pub(super) fn timestamp(text: &str) -> Option<String> {
    static TIMESTAMP: LazyLock<Regex> = LazyLock::new(|| {
        let date = r"\d{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01])";
        let time = r"([T ])(\d\d:\d\d:\d\d)(\.\d{1,9})?(Z|[+-]\d\d:\d\d)?";
        Regex::new(&format!("^({date})(?:{time})?$")).expect("a valid pattern")
    });
    let parts = TIMESTAMP.captures(text)?;
    let part = |index, default| parts.get(index).map_or(default, |part| part.as_str());
    let zone = match (part(2, " "), part(5, "")) {
        (" ", "") | ("T", "Z" | "+00:00") => "+0000 UTC".to_owned(),
        ("T", offset) if !offset.is_empty() => format!("{offset} {offset}").replace(':', ""),
        _ => return None,
    };
    let fraction = part(4, "").trim_end_matches(['0', '.']);
    Some(format!("{} {}{fraction} {zone}", &parts[1], part(3, "00:00:00")))
}

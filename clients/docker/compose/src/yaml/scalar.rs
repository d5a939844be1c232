//! Gives unquoted YAML scalars their types, as the parser of Docker's client does.

use std::sync::LazyLock;

use regex_lite::Regex;
use serde_json::Value;

/// Reads an unquoted scalar as null, a boolean, a number, or else a string.
pub(super) fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => parse_number(text).unwrap_or_else(|| text.into()),
    }
}

fn parse_number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let text = text.replace('_', "").to_lowercase();
    parse_integer(&text).or_else(|| text.parse::<f64>().ok().filter(|n| n.is_finite()).map(Value::from))
}

fn parse_integer(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (digits, radix) = match unsigned.split_at_checked(2) {
        _ if unsigned.contains('+') => return None,
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        // YAML 1.1 reads a leading zero as octal.
        _ if unsigned.starts_with('0') => (unsigned, 8),
        _ => (unsigned, 10),
    };

    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    if text.starts_with('-') {
        0i64.checked_sub_unsigned(magnitude).map(Value::from)
    } else {
        Some(magnitude.into())
    }
}

/// Rewrites an unquoted date or time in Go's notation, as Docker's client does: `2024-01-02` becomes
/// `2024-01-02 00:00:00 +0000 UTC`. Returns `None` for any other text.
pub(super) fn timestamp(text: &str) -> Option<String> {
    static TIMESTAMP: LazyLock<Regex> = LazyLock::new(|| {
        let date = r"\d{4}-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01])";
        let time = r"(?<separator>[T ])(?<time>\d\d:\d\d:\d\d)(?<fraction>\.\d{1,9})?(?<zone>Z|[+-]\d\d:\d\d)?";
        Regex::new(&format!("^(?<date>{date})(?:{time})?$")).expect("a valid pattern")
    });

    let parts = TIMESTAMP.captures(text)?;
    let part = |name, default| parts.name(name).map_or(default, |part| part.as_str());
    let zone = match (part("separator", " "), part("zone", "")) {
        (" ", "") | ("T", "Z" | "+00:00") => "+0000 UTC".to_owned(),
        ("T", offset) if !offset.is_empty() => format!("{offset} {offset}").replace(':', ""),
        _ => return None,
    };
    let fraction = part("fraction", "").trim_end_matches(['0', '.']);
    Some(format!(
        "{} {}{fraction} {zone}",
        &parts["date"],
        part("time", "00:00:00")
    ))
}

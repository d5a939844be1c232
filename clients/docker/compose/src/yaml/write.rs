//! Writes block YAML that readers of versions 1.1 and 1.2 understand alike.

use serde_json::Value;

pub(crate) fn write(document: &Value) -> String {
    lines(document).join("\n") + "\n"
}

fn lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) if is_block(value) => map.iter().flat_map(|(key, value)| entry(key, value)).collect(),
        Value::Array(list) if is_block(value) => list.iter().flat_map(|item| indented("- ", item)).collect(),
        Value::String(text) => vec![string(text)],
        _ => vec![value.to_string()],
    }
}

fn is_block(value: &Value) -> bool {
    (value.is_object() || value.is_array()) && !crate::tree::is_empty(value)
}

fn entry(key: &str, value: &Value) -> Vec<String> {
    match is_block(value) {
        true => [vec![format!("{}:", string(key))], indented("  ", value)].concat(),
        false => indented(&format!("{}: ", string(key)), value),
    }
}

fn indented(first: &str, value: &Value) -> Vec<String> {
    let prefixes = [first].into_iter().chain(std::iter::repeat("  "));
    prefixes
        .zip(lines(value))
        .map(|(prefix, line)| format!("{prefix}{line}"))
        .collect()
}

fn string(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "y", "n", "on", "off"];
    let plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-=:@".contains(c))
        && !text.ends_with(':')
        && !KEYWORDS.contains(&text.to_lowercase().as_str());
    if plain {
        text.to_owned()
    } else {
        Value::from(text).to_string()
    }
}

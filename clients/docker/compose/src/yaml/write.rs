//! Writes block YAML that readers of versions 1.1 and 1.2 understand alike.

use serde_json::Value;

pub(crate) fn write(document: &Value) -> String {
    render_lines(document).join("\n") + "\n"
}

fn render_lines(value: &Value) -> Vec<String> {
    match value {
        Value::Object(map) if is_block(value) => map.iter().flat_map(|(key, value)| render_entry(key, value)).collect(),
        Value::Array(list) if is_block(value) => list.iter().flat_map(|item| render_indented("- ", item)).collect(),
        Value::String(text) => vec![quote_if_needed(text)],
        _ => vec![value.to_string()],
    }
}

/// Whether the value takes lines of its own. Empty collections are written as `{}` and `[]`.
fn is_block(value: &Value) -> bool {
    (value.is_object() || value.is_array()) && !crate::tree::is_empty(value)
}

fn render_entry(key: &str, value: &Value) -> Vec<String> {
    let key = quote_if_needed(key);
    if !is_block(value) {
        return render_indented(&format!("{key}: "), value);
    }
    [vec![format!("{key}:")], render_indented("  ", value)].concat()
}

/// Renders `value` with `first_prefix` before its first line, and two spaces before the others.
fn render_indented(first_prefix: &str, value: &Value) -> Vec<String> {
    let prefixes = [first_prefix].into_iter().chain(std::iter::repeat("  "));
    prefixes
        .zip(render_lines(value))
        .map(|(prefix, line)| format!("{prefix}{line}"))
        .collect()
}

/// Quotes a string unless every YAML reader takes it for that string. JSON's quoting is valid YAML.
fn quote_if_needed(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "y", "n", "on", "off"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-=:@".contains(c))
        && !text.ends_with(':')
        && !KEYWORDS.contains(&text.to_lowercase().as_str());
    if is_plain {
        text.to_owned()
    } else {
        Value::from(text).to_string()
    }
}

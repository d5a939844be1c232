//! Takes everything out of a support bundle that may be a secret.
//!
//! Users put passwords into variables, arguments and labels, so all such values are hidden. Messages may
//! quote them, so their longer words are hidden in all other text too.

use std::collections::{BTreeMap, BTreeSet};

use model::reasons::task_messages;
use serde_json::Value;

const HIDDEN: &str = "[hidden]";
/// Endings of the JSON keys below which users write free text. `path` is that of a health check.
const FREE_TEXT_KEYS: &[&str] = &[
    "env",
    "command",
    "entrypoint",
    "labels",
    "annotations",
    "options",
    "path",
];
/// Beginnings of join tokens and unlock keys.
const TOKEN_PREFIXES: &[&str] = &["NETD1-", "NETDKEY-"];
/// Shorter words, such as `true` or `8080`, are too common to remove from logs.
const MIN_SECRET_LEN: usize = 6;

/// Redacts the files of a bundle in place. The keys of `files` are their names.
pub(crate) fn redact_files(files: &mut BTreeMap<&str, String>) {
    // First pass: hide the free text in the JSON files, and collect its words.
    let mut secrets = BTreeSet::new();
    let mut names = BTreeSet::new();
    let mut documents = BTreeMap::new();
    for (name, text) in files.iter().filter(|(name, _)| name.ends_with(".json")) {
        // Text that is cut off cannot be cleaned, so none of it stays.
        let mut json = serde_json::from_str(text).unwrap_or_else(|e| Value::from(format!("invalid JSON: {e}")));
        visit_strings(&mut json, "", &mut |key, text| {
            if is_free_text(key) {
                secrets.extend(
                    text.split(is_separator)
                        .filter(|word| word.len() >= MIN_SECRET_LEN)
                        .map(str::to_owned),
                );
                HIDDEN.clone_into(text);
            } else if matches!(key, "name" | "hostname") {
                names.insert(text.clone());
            }
        });
        documents.insert(*name, json);
    }

    // `DB_HOST=postgres` must not hide the service of that name.
    let secrets = &secrets - &names;

    // Second pass: hide those words everywhere else.
    for (name, text) in files {
        *text = match documents.remove(name) {
            Some(mut json) => {
                visit_strings(&mut json, "", &mut |_, text| *text = redact_text(text, &secrets));
                format!("{json:#}\n")
            }
            None => redact_text(text, &secrets),
        };
    }
}

fn is_free_text(key: &str) -> bool {
    let ending = key.rsplit('_').next().unwrap_or(key);
    FREE_TEXT_KEYS.iter().any(|free| free.eq_ignore_ascii_case(ending))
}

/// Visits each string with its key. Everything below a key of free text has that key.
fn visit_strings(json: &mut Value, key: &str, visit: &mut impl FnMut(&str, &mut String)) {
    match json {
        Value::String(text) => visit(key, text),
        Value::Array(items) => items.iter_mut().for_each(|item| visit_strings(item, key, visit)),
        Value::Object(fields) => {
            for (inner, value) in fields {
                visit_strings(value, if is_free_text(key) { key } else { inner }, visit);
            }
        }
        _ => {}
    }
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || "\"'`\\=,:;@/?&()[]{}<>.".contains(c)
}

/// Hides the output of health checks, credentials in URLs, tokens, and each word that is in `secrets`.
fn redact_text(text: &str, secrets: &BTreeSet<String>) -> String {
    let text: String = text.split_inclusive('\n').map(without_check_output).collect();
    let text: String = text
        .split_inclusive(char::is_whitespace)
        .map(without_credentials)
        .collect();

    let pieces = text.split_inclusive(is_separator).flat_map(|piece| {
        let (word, separator) = piece.split_at(piece.trim_end_matches(is_separator).len());
        let upper = word.to_ascii_uppercase();
        let is_secret = secrets.contains(word) || TOKEN_PREFIXES.iter().any(|token| upper.contains(token));
        [if is_secret { HIDDEN } else { word }, separator]
    });
    pieces.collect()
}

/// Hides the last line of a health check's output, which netd-run puts after its exit status.
fn without_check_output(line: &str) -> String {
    let line_ending = &line[line.trim_end().len()..];
    match task_messages::strip_check_output(line) {
        Some(status) => task_messages::append_check_output(status, HIDDEN) + line_ending,
        None => line.to_owned(),
    }
}

/// Hides the user, the password and the query of a URL.
fn without_credentials(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let (rest, whitespace) = rest.split_at(rest.trim_end().len());
    let rest = rest
        .rsplit_once('@')
        .map_or(rest.to_owned(), |(_, host)| format!("{HIDDEN}@{host}"));
    match rest.split_once('?') {
        Some((path, _)) => format!("{scheme}://{path}?{HIDDEN}{whitespace}"),
        None => format!("{scheme}://{rest}{whitespace}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_go_from_fields_and_from_messages_that_quote_them() {
        let status = json!({"name": "postgres", "datapath": "ebpf", "spec": {
            "env": {"PIN": "123", "URL": "pg://app:hunter22@postgres/x"},
            "run": {"log_options": {"name": "splunk-key"}},
        }});
        for (line, cleaned) in [
            ("postgres refused \"hunter22\".", "postgres refused \"[hidden]\"."),
            ("bad splunk-key\r\n", "bad [hidden]\r\n"),
            ("join = [\"token://a/netd1-ab-cd\"]", "join = [\"token://a/[hidden]\"]"),
            (
                "unhealthy: exit status 1: pin 7\nnext",
                "unhealthy: exit status 1: [hidden]\nnext",
            ),
            ("key=NETDKEY-1-abc é", "key=[hidden] é"),
            (
                "url=https://me:p@ss@ca/sign?key=1 failed",
                "url=https://[hidden]@ca/sign?[hidden] failed",
            ),
            ("node @2 at 198.51.100.1:123", "node @2 at 198.51.100.1:123"),
        ] {
            let mut files = BTreeMap::from([("status.json", status.to_string()), ("log.txt", line.to_owned())]);
            redact_files(&mut files);
            assert_eq!(files["log.txt"], cleaned);
            let expected = json!({"name": "postgres", "datapath": "ebpf", "spec": {
                "env": {"PIN": HIDDEN, "URL": HIDDEN},
                "run": {"log_options": {"name": HIDDEN}},
            }});
            assert_eq!(serde_json::from_str::<Value>(&files["status.json"]).unwrap(), expected);
        }
    }

    #[test]
    fn json_that_is_cut_off_goes_whole() {
        let mut files = BTreeMap::from([("status.json", r#"{"env": {"A": "hunter22""#.to_owned())]);
        redact_files(&mut files);
        assert!(!files["status.json"].contains("hunter22"));
    }
}

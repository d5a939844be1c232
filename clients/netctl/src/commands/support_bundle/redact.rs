//! Takes everything out of a support bundle that may be a secret.
//!
//! Users put passwords into variables, arguments and labels, so all their values go. Messages may quote such a value,
//! so its longer words go from all other text too.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

const HIDDEN: &str = "[hidden]";
/// Endings of the JSON keys below which users write free text. `path` is that of a health check.
const FREE_TEXT: &[&str] = &[
    "env",
    "command",
    "entrypoint",
    "labels",
    "annotations",
    "options",
    "path",
];
/// Beginnings of join tokens and unlock keys.
const TOKENS: &[&str] = &["NETD1-", "NETDKEY-"];
/// Shorter words, such as `true` or `8080`, are too common to remove from logs.
const SHORTEST: usize = 6;

pub(crate) fn all(files: &mut BTreeMap<&str, String>) {
    let (mut secrets, mut names) = (BTreeSet::new(), BTreeSet::new());
    let mut documents = BTreeMap::new();
    for (name, text) in files.iter().filter(|(name, _)| name.ends_with(".json")) {
        // Text that is cut off cannot be cleaned, so none of it stays.
        let mut json = serde_json::from_str(text).unwrap_or_else(|e| Value::from(format!("invalid JSON: {e}")));
        each_string(&mut json, "", &mut |key, text| {
            if is_free_text(key) {
                secrets.extend(
                    text.split(is_separator)
                        .filter(|word| word.len() >= SHORTEST)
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
    for (name, text) in files {
        *text = match documents.remove(name) {
            Some(mut json) => {
                each_string(&mut json, "", &mut |_, text| *text = clean(text, &secrets));
                format!("{json:#}\n")
            }
            None => clean(text, &secrets),
        };
    }
}

fn is_free_text(key: &str) -> bool {
    let ending = key.rsplit('_').next().unwrap_or(key);
    FREE_TEXT.iter().any(|free| free.eq_ignore_ascii_case(ending))
}

/// Visits each string with its key. Everything below a key of free text has that key.
fn each_string(json: &mut Value, key: &str, visit: &mut impl FnMut(&str, &mut String)) {
    match json {
        Value::String(text) => visit(key, text),
        Value::Array(items) => items.iter_mut().for_each(|item| each_string(item, key, visit)),
        Value::Object(fields) => {
            for (inner, value) in fields {
                each_string(value, if is_free_text(key) { key } else { inner }, visit);
            }
        }
        _ => {}
    }
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || "\"'`\\=,:;@/?&()[]{}<>.".contains(c)
}

fn clean(text: &str, secrets: &BTreeSet<String>) -> String {
    let text: String = text.split_inclusive('\n').map(without_check_output).collect();
    let text: String = text
        .split_inclusive(char::is_whitespace)
        .map(without_credentials)
        .collect();
    let pieces = text.split_inclusive(is_separator).flat_map(|piece| {
        let (word, separator) = piece.split_at(piece.trim_end_matches(is_separator).len());
        let upper = word.to_ascii_uppercase();
        let secret = secrets.contains(word) || TOKENS.iter().any(|token| upper.contains(token));
        [if secret { HIDDEN } else { word }, separator]
    });
    pieces.collect()
}

/// Hides the last line of a health check's output, which netd-run puts after its exit status.
fn without_check_output(line: &str) -> String {
    let ends = ["exit status ", "killed by "]
        .iter()
        .filter_map(|words| line.find(words));
    let output = ends.min().and_then(|at| Some(at + line[at..].find(": ")?));
    match output {
        Some(at) => format!("{}: {HIDDEN}{}", &line[..at], &line[line.trim_end().len()..]),
        None => line.to_owned(),
    }
}

/// Hides the user, the password and the query of a URL.
fn without_credentials(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let (rest, blank) = rest.split_at(rest.trim_end().len());
    let rest = rest
        .rsplit_once('@')
        .map_or(rest.to_owned(), |(_, host)| format!("{HIDDEN}@{host}"));
    match rest.split_once('?') {
        Some((path, _)) => format!("{scheme}://{path}?{HIDDEN}{blank}"),
        None => format!("{scheme}://{rest}{blank}"),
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
            all(&mut files);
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
        all(&mut files);
        assert!(!files["status.json"].contains("hunter22"));
    }
}

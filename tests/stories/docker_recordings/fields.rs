//! The paths of the fields in an answer, such as `Spec/Mode/Replicated`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde_json::Value;

pub(crate) type Fields = BTreeSet<String>;
/// Fields by request and status, such as `GET /nodes/* 200`.
pub(crate) type Answers = BTreeMap<String, Fields>;

/// Parses `fields.txt`.
pub(crate) fn named_sets(text: &str) -> Result<BTreeMap<String, Fields>> {
    let mut sets = BTreeMap::<String, Fields>::new();
    let text = text.replace("\n    ", " ");
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, words) = line.split_once(" = ").with_context(|| format!("no = in {line}"))?;
        let (mut fields, mut parents) = (Fields::new(), Vec::new());
        let words = words.replace('{', "{ ").replace('}', " }");
        for word in words.split_whitespace() {
            let prefix: String = parents.iter().map(|parent| format!("{parent}/")).collect();
            if let Some(other) = word.strip_prefix('@') {
                let other = sets.get(other).with_context(|| format!("{name}: no set {other}"))?;
                fields.extend(other.iter().map(|field| format!("{prefix}{field}")));
            } else if word == "}" {
                parents.pop();
            } else {
                fields.insert(prefix + word.trim_end_matches('{'));
                parents.extend(word.strip_suffix('{'));
            }
        }
        sets.insert(name.to_owned(), fields);
    }
    Ok(sets)
}

pub(crate) fn collect(answer: &Value, fields: &mut Fields) {
    match ["scope", "Type", "Action"].map(|key| answer[key].as_str()) {
        [Some(scope), Some(kind), Some(action)] => add(format!("{scope}.{kind}.{action}"), answer, fields),
        _ => add_children("", answer, fields),
    }
}

fn add(path: String, value: &Value, fields: &mut Fields) {
    add_children(&format!("{path}/"), value, fields);
    fields.insert(path);
}

fn add_children(prefix: &str, value: &Value, fields: &mut Fields) {
    for item in value.as_array().into_iter().flatten() {
        add_children(prefix, item, fields);
    }
    let keyed_by_data = matches!(
        prefix,
        "Containers/" | "Services/" | "networks/" | "NetworkSettings/Networks/"
    );
    for (key, child) in value.as_object().into_iter().flatten().filter(|(_, v)| !v.is_null()) {
        let key = if keyed_by_data { "*" } else { key };
        add(format!("{prefix}{}", key.replace(' ', "_")), child, fields);
    }
}

/// The recorded answers and fields that are absent. A missing field stands for those inside it.
pub(crate) fn missing(recorded: &Answers, seen: &Answers) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for (request, fields) in recorded {
        let Some(seen) = seen.get(request) else {
            missing.insert(format!("no {request}"));
            continue;
        };
        let outermost = |field: &&String| field.rsplit_once('/').is_none_or(|(parent, _)| seen.contains(parent));
        missing.extend(
            fields
                .difference(seen)
                .filter(outermost)
                .map(|field| format!("no {field}")),
        );
    }
    missing
}

//! Serves programs built with `netd-client` 0.2, which fail at a key of a specification that they do not know.
//!
//! They see services without the newer fields, and their updates keep those.

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, header},
    response::Response,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use model::api::Replace;
use serde_json::Value;

/// Unlike `User-Agent`, it travels with a request to the leader.
const MARK: &str = "netd-older-client";
/// Beginnings of the paths whose answers can hold a specification.
const PATHS: [&str; 3] = ["/v1/services", "/v1/status", "/v1/watch"];
/// The fields that release 0.2 added to [`Replace::FIRST_FIELDS`].
#[rustfmt::skip]
const SECOND_FIELDS: [&str; 10] = [
    "sticky", "names_before_ready", "ports_optional", "monitor_overlaps", "runner", "limits", "run", "job",
    "annotations", "aliases",
];

/// Marks such a program's request about services. Returns whether it is one.
pub(crate) fn mark(req: &mut Request) -> bool {
    let agent = req.headers().get(header::USER_AGENT);
    let is_older = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"netd-client/0.2."))
        && PATHS.iter().any(|path| req.uri().path().starts_with(path));
    if is_older {
        req.headers_mut().insert(MARK, HeaderValue::from_static("0.2"));
    }
    is_older
}

pub(crate) fn is_marked(headers: &HeaderMap) -> bool {
    headers.contains_key(MARK)
}

/// Filters an answer line by line, so that a watch stays a stream.
pub(crate) fn hide_newer_fields(mut answer: Response) -> Response {
    if !answer.status().is_success() {
        return answer;
    }
    answer.headers_mut().remove(header::CONTENT_LENGTH);
    answer.map(|body| {
        let chunks = body.into_data_stream().map_ok(Some).chain(stream::iter([Ok(None)]));
        let mut pending = Vec::new();
        Body::from_stream(chunks.map_ok(move |chunk| filter_chunk(&mut pending, chunk.as_deref())))
    })
}

/// Returns the lines that `chunk` completes. `None` is the end of the body.
fn filter_chunk(pending: &mut Vec<u8>, chunk: Option<&[u8]>) -> Vec<u8> {
    let Some(chunk) = chunk else {
        return filter_line(std::mem::take(pending));
    };
    let mut complete = Vec::new();
    for part in chunk.split_inclusive(|byte| *byte == b'\n') {
        pending.extend_from_slice(part);
        if pending.pop_if(|byte| *byte == b'\n').is_some() {
            complete.extend(filter_line(std::mem::take(pending)));
            complete.push(b'\n');
        }
    }
    complete
}

fn filter_line(line: Vec<u8>) -> Vec<u8> {
    let Ok(mut value) = serde_json::from_slice(&line) else {
        return line;
    };
    filter_value(&mut value);
    value.to_string().into_bytes()
}

fn filter_value(value: &mut Value) {
    // Labels may have these keys too, but only text as values.
    let is_specification = value["endpoint_mode"].is_string() && value["rollback"].is_object();
    match value {
        Value::Object(fields) if is_specification => {
            fields.retain(|key, _| {
                Replace::FIRST_FIELDS
                    .iter()
                    .chain(&SECOND_FIELDS)
                    .any(|known| known == key)
            });
        }
        Value::Object(fields) => fields.values_mut().for_each(filter_value),
        Value::Array(items) => items.iter_mut().for_each(filter_value),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use model::ServiceSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn newer_fields_go_wherever_the_chunks_end() {
        let mut older = ServiceSpec::default();
        older.labels.insert("keep_ips".into(), "a label".into());
        let mut newer = older.clone();
        newer.fields.keep_ips = true;
        let body = |spec: &ServiceSpec| format!("{}\n\n{}", json!([{ "spec": spec }]), json!({ "previous": spec }));
        for size in [1, 7, usize::MAX] {
            let sent = body(&newer).into_bytes();
            let mut pending = Vec::new();
            let chunks = sent.chunks(size).map(Some).chain([None]);
            let shown = chunks.flat_map(|chunk| filter_chunk(&mut pending, chunk)).collect();
            assert_eq!(String::from_utf8(shown).unwrap(), body(&older));
        }
    }
}

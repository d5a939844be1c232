//! Serves programs that were built with an older `netd-client`, which fail at a key, value or name that they do
//! not know.
//!
//! They get answers in the [`Vocabulary`] of their release, and their updates keep what they could not see.

mod deployment;
#[cfg(test)]
mod tests;
mod vocabulary;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, header},
    response::Response,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use model::{Release, format::CURRENT};
use netd_util::IgnorePoison;
use schemars::JsonSchema;
use serde_json::Value;
use vocabulary::Vocabulary;

use crate::http::signature::Signature;

pub(crate) use deployment::keep_data;

/// The client's release. Unlike `User-Agent`, it travels with a request to the leader.
const RELEASE_HEADER: &str = "netd-client-release";
/// The same for clients before 0.3. A leader of 0.3 knows only this header, and takes any value for 0.2.
const BEFORE_0_3_HEADER: &str = "netd-older-client";

/// Recognises an older client, notes its release in the headers, and returns it. Returns `None` for any other
/// client.
pub(crate) fn mark(headers: &mut HeaderMap) -> Option<Release> {
    let release = match headers.get(header::USER_AGENT) {
        Some(agent) => Release::read(agent.to_str().ok()?.strip_prefix("netd-client/")?)?,
        None if is_first_netctl(headers) => Release(0, 1),
        None => return None,
    };
    if release >= CURRENT {
        return None;
    }

    let name = if release < Release(0, 3) {
        BEFORE_0_3_HEADER
    } else {
        RELEASE_HEADER
    };
    headers.insert(name, HeaderValue::from_str(&release.to_string()).ok()?);
    Some(release)
}

/// The release that [`mark`] has noted, on this node or another.
pub(crate) fn release(headers: &HeaderMap) -> Option<Release> {
    let noted = headers.get(RELEASE_HEADER).or(headers.get(BEFORE_0_3_HEADER))?;
    Release::read(noted.to_str().ok()?)
}

/// Recognises netctl 0.1, which sends no `User-Agent`, by its exact sequence of headers.
fn is_first_netctl(headers: &HeaderMap) -> bool {
    const IN_ORDER: [(&str, &[u8]); 3] = [
        ("host", b"netd"),
        ("content-type", b"application/json"),
        ("accept", b"application/json"),
    ];
    let sent = Vec::from_iter(headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())));
    let is_added = |(name, _): &(&str, &[u8])| ["content-length", "netd-request"].contains(name);
    sent.strip_prefix(&IN_ORDER)
        .is_some_and(|rest| rest.iter().all(is_added))
}

/// Completes the `T` that a client has `sent` with the parts of `stored` that it could not see.
pub(crate) fn keep_unseen<T: JsonSchema>(release: Release, stored: &Value, sent: &mut Value) {
    if let Some(vocabulary) = Vocabulary::of(T::json_schema, release) {
        vocabulary.restore(stored, sent);
    }
}

/// The vocabularies of one route's answer, each made when a client of its release first asks.
#[derive(Default)]
pub(crate) struct Vocabularies(Mutex<BTreeMap<Release, Option<Arc<Vocabulary>>>>);

impl Vocabularies {
    /// Translates an answer line by line, so that a watch stays a stream.
    pub(crate) fn translate(&self, release: Release, signature: &Signature, mut response: Response) -> Response {
        let vocabulary = match self.get(release, signature) {
            Some(vocabulary) if response.status().is_success() => vocabulary,
            _ => return response,
        };

        let mut translator = Translator {
            vocabulary,
            is_stream: signature.lines,
            pending: Vec::new(),
        };
        response.headers_mut().remove(header::CONTENT_LENGTH);
        response.map(|body| {
            let chunks = body.into_data_stream().map_ok(Some).chain(stream::iter([Ok(None)]));
            Body::from_stream(chunks.map_ok(move |chunk| translator.push(chunk.as_deref())))
        })
    }

    /// Returns the cached vocabulary, or `None` if the release needs no translation.
    fn get(&self, release: Release, signature: &Signature) -> Option<Arc<Vocabulary>> {
        let make = || Vocabulary::of(signature.answer?, release).map(Arc::new);
        let mut cache = self.0.lock().ignore_poison();
        cache.entry(release).or_insert_with(make).clone()
    }
}

/// Reassembles the chunks of a body into lines, and translates each.
struct Translator {
    vocabulary: Arc<Vocabulary>,
    is_stream: bool,
    /// The beginning of a line.
    pending: Vec<u8>,
}

impl Translator {
    /// Returns the lines that `chunk` completes. `None` is the end of the body.
    fn push(&mut self, chunk: Option<&[u8]>) -> Vec<u8> {
        let Some(chunk) = chunk else {
            return self.take_line();
        };

        let mut complete = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.pending.extend_from_slice(part);
            if part.ends_with(b"\n") {
                complete.extend(self.take_line());
            }
        }
        complete
    }

    /// Translates the pending line. Drops a line of a stream that the client could not read.
    fn take_line(&mut self) -> Vec<u8> {
        let line = std::mem::take(&mut self.pending);
        let Ok(mut value) = serde_json::from_slice(&line) else {
            return line;
        };

        // A single answer is sent even so: the client has named the object, and its change may have taken effect.
        if !self.vocabulary.translate(&mut value) && self.is_stream {
            return Vec::new();
        }
        let end = if line.ends_with(b"\n") { "\n" } else { "" };
        format!("{value}{end}").into_bytes()
    }
}

//! An HTTP request to Docker's API, with its [`Query`], and with the API [`Version`] taken out of its path.

use std::{fmt, io, mem};

use bytes::Bytes;
use netd_swarm::{Error, Result};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use crate::http::{
    body::Body,
    hangup::Hangup,
    head::{Headers, MAX_HEADERS, malformed},
};

/// The limit for a body that a handler reads into memory. Uploads to dockerd have no limit.
const MAX_BODY_BYTES: usize = 8 << 20;

/// The version 1.N of Docker's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub(crate) u32);

impl Version {
    pub const OLDEST: Version = Version(24);
    pub const NEWEST: Version = Version(55);
    /// From here on, a prune spares named volumes.
    pub const V1_42: Version = Version(42);
    /// The version of Docker Engine 25. From here on, the names of networks are always unique.
    pub const V1_44: Version = Version(44);
    /// The version of Docker Engine 29.0. From here on, events lack `status`, `id` and `from`.
    pub const V1_52: Version = Version(52);

    pub fn parse(text: &str) -> Option<Version> {
        let minor = text.strip_prefix("1.")?;
        minor.strip_suffix(".0").unwrap_or(minor).parse().ok().map(Version)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}

pub struct Request {
    pub method: String,
    /// The path without the version, still percent-encoded.
    pub path: String,
    pub version: Option<Version>,
    pub query: Query,
    pub headers: Headers,
    pub body: Body,
    pub(crate) http_1_0: bool,
    pub(crate) hangup: Hangup,
}

impl Request {
    /// Creates a request without a body. `target` is a path such as `/v1.44/info?x=1`, or an absolute `http://` URL.
    pub fn new(method: &str, target: &str) -> Request {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = match path.strip_prefix("http://") {
            Some(rest) => rest.find('/').map_or("/", |start| &rest[start..]),
            None => path,
        };
        let versioned = path.strip_prefix("/v").and_then(|rest| {
            let (version, path) = rest.split_at(rest.find('/')?);
            Some((Version::parse(version)?, path))
        });

        Request {
            method: method.to_owned(),
            path: versioned.map_or(path, |(_, path)| path).to_owned(),
            version: versioned.map(|(version, _)| version),
            query: Query::parse(query),
            headers: Headers::default(),
            body: Body::default(),
            http_1_0: false,
            hangup: Hangup::default(),
        }
    }

    pub(crate) fn parse(head: &[u8]) -> io::Result<Request> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Request::new(&mut headers);
        let complete = parsed.parse(head).map_err(malformed)?.is_complete();
        let (true, Some(method), Some(target)) = (complete, parsed.method, parsed.path) else {
            return Err(malformed("no request line"));
        };

        let mut request = Request::new(method, target);
        if !request.path.starts_with('/') {
            return Err(malformed("the path does not begin with /"));
        }
        request.headers = Headers::parsed(parsed.headers);
        request.http_1_0 = parsed.version == Some(0);
        Ok(request)
    }

    pub(crate) fn first_line(&self) -> String {
        let version = self.version.map(|version| format!("/v{version}")).unwrap_or_default();
        let separator = if self.query.raw.is_empty() { "" } else { "?" };
        format!(
            "{} {version}{}{separator}{} HTTP/1.1",
            self.method, self.path, self.query.raw
        )
    }

    pub fn with_json(mut self, body: &Value) -> Request {
        self.headers.set("Content-Type", "application/json");
        self.body = Body::Full(body.to_string().into());
        self
    }

    pub fn without_body(&self) -> Request {
        Request {
            method: self.method.clone(),
            path: self.path.clone(),
            query: self.query.clone(),
            headers: self.headers.clone(),
            body: Body::default(),
            hangup: self.hangup.clone(),
            ..*self
        }
    }

    /// Returns the path's non-empty segments. Decodes before it splits, as dockerd's router does.
    pub fn segments(&self) -> Vec<String> {
        let path = percent_decode_str(&self.path).decode_utf8_lossy();
        path.split('/')
            .filter(|segment| !segment.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Returns N of the API version 1.N. A request without a version counts as the newest.
    pub fn minor(&self) -> u32 {
        self.version.unwrap_or(Version::NEWEST).0
    }

    /// Reads the whole body. The request can still be forwarded.
    pub async fn bytes(&mut self) -> Result<Bytes> {
        let bytes = mem::take(&mut self.body).collect(MAX_BODY_BYTES).await;
        let bytes = bytes.map_err(|e| Error::invalid(format!("cannot read the request's body: {e}")))?;
        self.body = Body::Full(bytes.clone());
        Ok(bytes)
    }

    /// Reads the body as JSON. An empty body is null.
    pub async fn json(&mut self) -> Result<Value> {
        let content_type = self
            .headers
            .get("content-type")
            .unwrap_or("application/json")
            .to_ascii_lowercase();
        match self.bytes().await?.trim_ascii() {
            [] => Ok(Value::Null),
            _ if !content_type.starts_with("application/json") => Err(Error::invalid(format!(
                "unsupported Content-Type header ({content_type}): must be 'application/json'"
            ))),
            text => serde_json::from_slice(text).map_err(|e| Error::invalid(format!("invalid JSON: {e}"))),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Query {
    /// The query as it was sent. It is forwarded in this form, because it need not decode to UTF-8.
    raw: String,
    pairs: Vec<(String, String)>,
}

impl Query {
    fn parse(raw: &str) -> Query {
        Query {
            raw: raw.to_owned(),
            pairs: form_urlencoded::parse(raw.as_bytes()).into_owned().collect(),
        }
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.pairs
            .iter()
            .find(|(name, _)| name == key)
            .map(|(_, value)| &**value)
    }

    /// Returns the first value of `key`, or the empty string.
    pub fn text(&self, key: &str) -> &str {
        self.get(key).unwrap_or_default()
    }

    /// Reads a boolean as dockerd does: every value is true, except a few words.
    pub fn flag(&self, key: &str) -> bool {
        !matches!(
            &*self.text(key).trim().to_lowercase(),
            "" | "0" | "no" | "false" | "none"
        )
    }

    pub fn set(&mut self, key: &str, value: impl ToString) {
        self.remove(key);
        let separator = if self.raw.is_empty() { "" } else { "&" };
        *self = Query::parse(&format!("{}{separator}{key}={}", self.raw, escape(&value.to_string())));
    }

    pub fn remove(&mut self, key: &str) {
        let has_other_key = |pair: &&str| form_urlencoded::parse(pair.as_bytes()).any(|(name, _)| name != key);
        *self = Query::parse(&self.raw.split('&').filter(has_other_key).collect::<Vec<_>>().join("&"));
    }
}

/// Escapes a segment of a path, or a value in a query.
pub fn escape(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    utf8_percent_encode(text, RESERVED).to_string()
}

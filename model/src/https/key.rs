//! Parses the name and path of a route, such as `https://shop.example.com/api=8080`.

use std::fmt;

use crate::{ApiError, Code, limits::MAX_ROUTE_PATH_BYTES, text::unquoted};

/// The limits of a DNS name in text form, and of each of its labels.
const MAX_NAME_BYTES: usize = 253;
const MAX_DNS_LABEL_BYTES: usize = 63;
/// What a path may hold beside letters and digits: the characters of RFC 3986 3.3, without `,` and `=`, which separate
/// routes and ports in a label, without `*` and `%`, which would look like a pattern and an escape, and without `;`,
/// at which some servers end a segment.
const PATH_PUNCTUATION: &str = "/-._~!$&'()+:@";

/// The requests that a route is for. Its text form, `NAME` or `NAME/PATH`, is its key in a service's specification.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The host name, in lower case. Its first label may be `*`.
    pub name: String,
    /// Whole segments at the start of a request's path, such as `/api/v1`. It is empty for all paths.
    ///
    /// Requests match in any case, so that `/Admin` does not get around the password of `/admin`. It is in lower case.
    pub path: String,
}

impl RouteKey {
    /// Validates and normalizes what a user has typed, so `HTTPS://Name./API/` becomes `name/api`.
    pub fn parse(text: &str) -> Result<RouteKey, ApiError> {
        let text = unquoted(text);
        let name_start = text.find("://").map_or(0, |at| at + "://".len());
        let path_start = text[name_start..].find('/').map_or(text.len(), |at| name_start + at);
        let (name, path) = text.split_at(path_start);

        Ok(RouteKey {
            name: parse_name(name)?,
            path: parse_path(path)?,
        })
    }

    /// Splits the key of a stored route, without checking it.
    pub fn from_stored(text: &str) -> RouteKey {
        let (name, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        RouteKey {
            name: name.to_owned(),
            path: path.to_owned(),
        }
    }

    /// Whether a request for the host `name` and for `path`, both in lower case, matches this key.
    pub fn covers(&self, name: &str, path: &str) -> bool {
        let parent = name.split_once('.').map(|(_, parent)| parent);
        let has_name = self.name == name || (parent.is_some() && self.name.strip_prefix("*.") == parent);
        let rest = path.strip_prefix(&self.path);
        has_name && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// A sort key that puts a route before all less specific ones: wildcards last, and longer paths first.
    pub fn precedence(&self) -> impl Ord + use<> {
        (self.name.starts_with('*'), std::cmp::Reverse(self.path.len()))
    }
}

impl fmt::Display for RouteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.name, self.path)
    }
}

/// Refuses a user's text. The message quotes its start, and goes on with `why`.
pub(super) fn invalid_text(text: &str, why: &str, hint: &str) -> ApiError {
    let start: String = text.chars().take(300).collect();
    ApiError::new(Code::Invalid, format!("\"{}\" {why}", start.escape_debug()), hint)
}

/// Validates and normalizes a host name, so `HTTPS://Name./` becomes `name`. The first label may be `*`.
pub fn parse_name(text: &str) -> Result<String, ApiError> {
    let lower = unquoted(text.trim()).to_ascii_lowercase();
    let mut name = lower.strip_prefix("https://").unwrap_or(&lower);
    for suffix in ["/", ":443", "."] {
        name = name.strip_suffix(suffix).unwrap_or(name);
    }

    let (why, hint) = if !name.is_ascii() {
        ("has letters outside of ASCII", "write it in Punycode, as xn--...")
    } else if name.contains(',') {
        ("holds several names", "publish one at a time")
    } else if name.contains("://") {
        (
            "has another scheme than https",
            "write https://NAME; plain requests are redirected",
        )
    } else if name.contains('/') {
        ("has a path", "write the name alone")
    } else if name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok() {
        ("is an address", "use a DNS name that leads to it")
    } else if name.contains(':') {
        (
            "has a port, but the proxy serves only 443",
            "write NAME=PORT for the port of the tasks",
        )
    } else if !is_dns_name(name) {
        ("is not a DNS name", "use letters, digits, '-' and '.'")
    } else {
        return Ok(name.to_owned());
    };
    Err(invalid_text(text, why, hint))
}

fn is_dns_name(name: &str) -> bool {
    let without_wildcard = name.strip_prefix("*.").unwrap_or(name);
    name.len() <= MAX_NAME_BYTES && without_wildcard.split('.').all(is_dns_label)
}

fn is_dns_label(label: &str) -> bool {
    (1..=MAX_DNS_LABEL_BYTES).contains(&label.len())
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Validates and normalizes a path, which is empty or starts with `/`.
fn parse_path(text: &str) -> Result<String, ApiError> {
    let path = text.strip_suffix('/').unwrap_or(text).to_lowercase();
    let is_allowed = |c: char| c.is_alphanumeric() || PATH_PUNCTUATION.contains(c);

    let (why, hint) = if path.len() > MAX_ROUTE_PATH_BYTES {
        ("is a path of more than 256 bytes", "route a shorter prefix of it")
    } else if path.contains('*') {
        (
            "is a pattern, but a route's path is a prefix",
            "leave out the `*`: /api also covers everything below /api/",
        )
    } else if path.contains('%') {
        ("has a percent escape", "write the character itself")
    } else if !path.chars().all(is_allowed) {
        (
            "is no plain path",
            "use letters, digits and the characters /-._~!$&'()+:@, without a query",
        )
    } else if path
        .split('/')
        .skip(1)
        .any(|segment| matches!(segment, "" | "." | ".."))
    {
        (
            "has an empty segment, `.` or `..`",
            "write the path as browsers send it",
        )
    } else {
        return Ok(path);
    };
    Err(invalid_text(text, why, hint))
}

/// Reads `NAME[/PATH]` or `NAME[/PATH]=PORT`.
pub fn parse_route(text: &str) -> Result<(RouteKey, Option<u16>), ApiError> {
    let Some((key, port)) = unquoted(text).split_once('=') else {
        return Ok((RouteKey::parse(text)?, None));
    };
    let key = RouteKey::parse(key)?;
    match port.trim().parse() {
        Ok(port @ 1..) => Ok((key, Some(port))),
        _ => Err(invalid_text(
            port,
            "is not a port from 1 to 65535",
            "write NAME=PORT, with commas between several",
        )),
    }
}

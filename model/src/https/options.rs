//! Parses the options of a route from flags and labels, and checks a complete route.

use std::collections::BTreeSet;

use crate::{
    ApiError, Code,
    limits::{MAX_REDIRECT_BYTES, MAX_ROUTE_HEADER_BYTES},
    spec::{AcmeChallenge, HttpsRouteSpec, UpstreamProtocol},
    text::unquoted,
};

use super::key::{RouteKey, invalid_text, parse_name};

/// The headers that frame a response or manage its connection (RFC 9110 7.6.1). A fixed value would corrupt responses.
const FRAMING_HEADERS: &[&str] = &[
    "Connection",
    "Content-Encoding",
    "Content-Length",
    "Keep-Alive",
    "Te",
    "Trailer",
    "Transfer-Encoding",
    "Upgrade",
];

/// Reads `http`, `h2c` or `tls`, and the words that other proxies have for them.
pub fn parse_upstream(text: &str) -> Result<UpstreamProtocol, ApiError> {
    match unquoted(text).to_ascii_lowercase().as_str() {
        "http" => Ok(UpstreamProtocol::Http),
        "h2c" | "grpc" => Ok(UpstreamProtocol::H2c),
        "tls" | "https" | "grpcs" => Ok(UpstreamProtocol::Tls),
        _ => Err(invalid_text(
            text,
            "is not http, h2c or tls",
            "h2c is for gRPC, and tls for tasks that speak only HTTPS",
        )),
    }
}

/// Reads `http` or `dns`, also under their names in RFC 8555.
pub fn parse_challenge(text: &str) -> Result<AcmeChallenge, ApiError> {
    match unquoted(text).to_ascii_lowercase().as_str() {
        "http" | "http-01" => Ok(AcmeChallenge::Http),
        "dns" | "dns-01" => Ok(AcmeChallenge::Dns),
        _ => Err(invalid_text(
            text,
            "is not http or dns",
            "dns is for names that the CA cannot reach",
        )),
    }
}

/// Reads `NAME: VALUE`, and gives the name its usual capitals. The value may be empty.
pub fn parse_header(text: &str) -> Result<(String, String), ApiError> {
    let (name, value) = text
        .split_once(':')
        .ok_or_else(|| invalid_text(text, "is no header", "write NAME: VALUE"))?;
    let value = value.trim();
    let name = parse_header_name(name)?;
    check_header_value(value)?;
    Ok((name, value.to_owned()))
}

/// Validates a header's name, and returns it with a capital at the start of each word.
pub fn parse_header_name(text: &str) -> Result<String, ApiError> {
    let text = text.trim();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) || !text.chars().all(is_allowed) {
        return Err(invalid_text(text, "is no header's name", "use letters, digits and '-'"));
    }

    let mut name = String::new();
    for c in text.chars() {
        let starts_word = name.is_empty() || name.ends_with('-');
        name.push(if starts_word {
            c.to_ascii_uppercase()
        } else {
            c.to_ascii_lowercase()
        });
    }

    if FRAMING_HEADERS.contains(&name.as_str()) {
        return Err(invalid_text(
            text,
            "is a header that depends on each response and its connection",
            "leave it to the application",
        ));
    }
    Ok(name)
}

fn check_header_value(value: &str) -> Result<(), ApiError> {
    if value.chars().any(|c| c.is_control() && c != '\t') {
        return Err(invalid_text(
            value,
            "has a line break or another control character",
            "write each header on one line",
        ));
    }
    Ok(())
}

/// The URL to which a route redirects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// `https` or `http`.
    pub scheme: &'static str,
    /// The host name, in lower case.
    pub name: String,
    pub port: Option<u16>,
    /// The path, query and fragment, as the user has written them.
    pub rest: String,
}

impl Redirect {
    /// Reads a URL. Without a scheme it has `https`.
    pub fn parse(text: &str) -> Result<Redirect, ApiError> {
        let url = unquoted(text);
        let refuse = |why| invalid_text(text, why, "write a URL such as https://shop.example.com/sale");
        if url.len() > MAX_REDIRECT_BYTES {
            return Err(refuse("is a URL of more than 2048 bytes"));
        }
        if url.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return Err(refuse("is a URL with a space or a control character"));
        }

        let rest_of = |text: &str| text.find(['/', '?', '#']).unwrap_or(text.len());
        let (scheme, after_scheme) = match url.split_once("://") {
            Some((scheme, after)) if scheme.eq_ignore_ascii_case("https") => ("https", after),
            Some((scheme, after)) if scheme.eq_ignore_ascii_case("http") => ("http", after),
            Some((scheme, _)) if rest_of(scheme) == scheme.len() => return Err(refuse("is no URL of HTTP or HTTPS")),
            _ => ("https", url),
        };

        let (authority, rest) = after_scheme.split_at(rest_of(after_scheme));
        let (name, port) = match authority.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().map_err(|_| refuse("has no valid port"))?)),
            None => (authority, None),
        };
        let name = parse_name(name).ok().filter(|name| !name.starts_with('*'));

        Ok(Redirect {
            scheme,
            name: name.ok_or_else(|| refuse("names no host"))?,
            port,
            rest: rest.to_owned(),
        })
    }

    /// Whether the URL has a query or a fragment, after which the rest of a request's path cannot follow.
    pub fn is_complete(&self) -> bool {
        self.rest.contains(['?', '#'])
    }

    /// Returns the path, without a query or fragment.
    pub fn path(&self) -> &str {
        self.rest.split(['?', '#']).next().unwrap_or_default()
    }
}

impl std::fmt::Display for Redirect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", self.scheme, self.name)?;
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(&self.rest)
    }
}

/// Checks that each option of a route is valid, and that none would be without effect.
pub fn check_route(key: &RouteKey, route: &HttpsRouteSpec) -> Result<(), ApiError> {
    let refuse = |why: &str, hint: &str| Err(ApiError::new(Code::Invalid, format!("https://{key} {why}"), hint));

    match (route.port, &route.redirect) {
        (Some(1..), None) => {}
        (None | Some(0), None) => return refuse("lacks the port of the tasks", &format!("write {key}=8080")),
        (Some(_), Some(_)) => return refuse("has both a port and a redirect", "leave one of them out"),
        (None, Some(target)) => {
            Redirect::parse(target)?;
            if route.upstream.is_some() || route.strip_prefix {
                return refuse(
                    "is a redirect, which has no upstream and always replaces its prefix",
                    "leave out upstream and strip-prefix",
                );
            }
        }
    }

    if route.strip_prefix && key.path.is_empty() {
        return refuse("has no path to strip", "leave out strip-prefix, or write NAME/PATH");
    }
    // Caddy compares a prefix that it strips byte by byte, and so misses the escapes of other letters.
    if (route.strip_prefix || route.redirect.is_some()) && !key.path.is_ascii() {
        return refuse(
            "has letters outside of ASCII in a path that the proxy would have to remove",
            "route that path to a service as it is",
        );
    }
    if route.certificate.is_some() && route.challenge.is_some() {
        return refuse(
            "has a certificate of your own, which needs no challenge",
            "leave one of them out",
        );
    }
    if route.challenge == Some(AcmeChallenge::Http) && key.name.starts_with('*') {
        return refuse("is a wildcard, which only DNS can prove", "leave the challenge out");
    }

    let mut names = BTreeSet::new();
    for (name, value) in &route.headers {
        check_header_value(value)?;
        if !names.insert(parse_header_name(name)?) {
            return refuse(&format!("sets the header {name} twice"), "join the values with a comma");
        }
    }
    let header_bytes: usize = route.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if header_bytes > MAX_ROUTE_HEADER_BYTES {
        return refuse(
            &format!("has {header_bytes} bytes of headers, more than {MAX_ROUTE_HEADER_BYTES}"),
            "let the application set the long ones",
        );
    }
    Ok(())
}

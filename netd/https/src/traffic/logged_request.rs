//! Parses a line of Caddy's access log, in the form that `caddy::telemetry` configures.

use std::net::SocketAddr;

use model::api::AccessRecord;
use serde::Deserialize;

/// Limits for the texts of a record, in bytes. JSON spends at most six bytes on one, so that a stored record stays
/// below the 16 KiB at which the reader of logs splits a line.
const MAX_PATH: usize = 1024;
const MAX_TEXT: usize = 256;
const MAX_WORD: usize = 48;
/// The longest name, and the longest path of a route.
const MAX_ROUTE: usize = 512;

/// A request that Caddy has logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedRequest {
    /// What users may see. Caddy does not know its `hostname`, which is left empty.
    pub record: AccessRecord,
    /// The address that Caddy dialled last, if the request has failed there.
    pub upstream: Option<SocketAddr>,
}

#[derive(Deserialize)]
struct Line {
    /// Nanoseconds since 1970.
    ts: u64,
    request: Request,
    bytes_read: u64,
    /// Nanoseconds.
    duration: u64,
    size: u64,
    status: u16,
    route: Option<String>,
    agent: Option<String>,
    error: Option<String>,
    upstream: Option<String>,
}

#[derive(Deserialize)]
struct Request {
    /// This and `uri` are missing while the access log is off.
    #[serde(default)]
    client_ip: String,
    proto: String,
    method: String,
    host: String,
    #[serde(default)]
    uri: String,
}

impl LoggedRequest {
    /// Whether Caddy wrote the line while the access log was off. Such a request is counted, but never stored.
    pub fn is_anonymous(&self) -> bool {
        self.record.client.is_empty()
    }

    /// Parses one line, and cuts the texts that a client can make long.
    pub fn parse(line: &[u8]) -> Result<LoggedRequest, serde_json::Error> {
        let line: Line = serde_json::from_slice(line)?;
        let record = AccessRecord {
            at_ms: line.ts / 1_000_000,
            hostname: String::new(),
            route: line.route.map(|route| truncated(route, MAX_ROUTE)),
            client: truncated(line.request.client_ip, MAX_WORD),
            protocol: truncated(line.request.proto, MAX_WORD),
            method: truncated(line.request.method, MAX_WORD),
            host: truncated(line.request.host, MAX_TEXT),
            path: truncated(line.request.uri, MAX_PATH),
            status: line.status,
            bytes_in: line.bytes_read,
            bytes_out: line.size,
            duration_us: line.duration / 1000,
            user_agent: truncated(line.agent.unwrap_or_default(), MAX_TEXT),
            error: line.error.map(|error| truncated(without_zones(&error), MAX_TEXT)),
        };
        Ok(LoggedRequest {
            record,
            upstream: line.upstream.as_deref().and_then(parse_upstream),
        })
    }
}

fn truncated(mut text: String, max_bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(max_bytes));
    text
}

/// Parses an address such as `[::ffff:10.0.0.2%1798639092]:80`. Returns `None` for a DNS name.
fn parse_upstream(text: &str) -> Option<SocketAddr> {
    let address: SocketAddr = without_zones(text).parse().ok()?;
    Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Removes each `%SECOND`, which only selects a pool of connections, from the addresses in `text`.
fn without_zones(text: &str) -> String {
    let mut parts = text.split('%');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let is_zone = rest.len() < part.len() && rest.starts_with([']', ':']);
        if is_zone {
            plain.push_str(rest);
        } else {
            plain.push('%');
            plain.push_str(part);
        }
    }
    plain
}

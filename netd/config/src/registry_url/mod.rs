//! Parses the URLs by which a node discovers its managers, in Swarm's syntax and without I/O.
//!
//! A *registry* is anything that lists the managers' addresses: `etcd://10.0.0.9/production`,
//! `file:///etc/netd/managers`, or the URL itself, as in `nodes://10.0.0.[1:3]`.

#[cfg(test)]
mod tests;

use std::{fmt, net::Ipv6Addr, str::FromStr, time::Duration};

use model::settings::parse_time;

use crate::hide_secrets;

/// Most addresses that a URL, a file or a registry may yield.
pub const MAX_ADDRESSES: usize = 4096;
const MAX_URL_BYTES: usize = 2048;
/// Default port of managers.
const MANAGER_PORT: u16 = 2377;
/// Default TTL of an announcement, as in Swarm v1.
const DEFAULT_TTL: Duration = Duration::from_secs(180);
const MIN_TTL: Duration = Duration::from_secs(3);
const MAX_TTL: Duration = Duration::from_secs(86_400);
/// The limits of a DNS name in text form, and of each of its labels.
const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// Why a registry URL is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} {why}")]
pub struct BadUrl {
    /// The offending part, without secrets, and cut to 80 characters.
    pub text: String,
    pub why: &'static str,
    /// An example of a valid URL.
    pub hint: &'static str,
}

/// Creates the error for `text`. It never quotes a join token, since errors reach logs.
pub fn bad_url(text: &str, why: &'static str, hint: &'static str) -> BadUrl {
    let text = hide_secrets(text).chars().take(80).collect();
    BadUrl { text, why, hint }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// The URL itself lists the addresses.
    Nodes,
    File,
    Dns,
    /// A manager lists the others.
    Token,
    /// etcd v3.
    Etcd,
    Consul,
    Zk,
}

const SCHEMES: [(&str, Scheme); 7] = [
    ("nodes", Scheme::Nodes),
    ("file", Scheme::File),
    ("dns", Scheme::Dns),
    ("token", Scheme::Token),
    ("etcd", Scheme::Etcd),
    ("consul", Scheme::Consul),
    ("zk", Scheme::Zk),
];

impl Scheme {
    /// Default port of the registry's hosts.
    pub const fn port(self) -> u16 {
        match self {
            Scheme::Etcd => 2379,
            Scheme::Consul => 8500,
            Scheme::Zk => 2181,
            Scheme::Nodes | Scheme::File | Scheme::Dns | Scheme::Token => MANAGER_PORT,
        }
    }
}

/// A registry's URL: `scheme://host[:port],host.../path?ttl=30s`.
#[derive(Clone, PartialEq, Eq)]
pub struct Url {
    pub scheme: Scheme,
    /// The registry's hosts, with ports. For `nodes`, the managers themselves; for `file`, empty.
    pub hosts: Vec<String>,
    /// The URL has an explicit port. Used by `dns`.
    pub port_said: bool,
    /// Without leading and trailing slashes, except for `file`.
    pub path: String,
    /// Lifetime of an announcement.
    pub ttl: Duration,
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Url({self})")
    }
}

impl fmt::Display for Url {
    /// Hides the path of a `token` URL, which is a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = SCHEMES.iter().find(|(_, s)| *s == self.scheme).map_or("", |(n, _)| n);
        let hosts = self.hosts.join(",");
        match (self.scheme, self.path.as_str()) {
            (Scheme::Token, _) => write!(f, "{name}://{hosts}/..."),
            (Scheme::File, path) => write!(f, "{name}://{path}"),
            (_, "") => write!(f, "{name}://{hosts}"),
            (_, path) => write!(f, "{name}://{hosts}/{path}"),
        }
    }
}

impl FromStr for Url {
    type Err = BadUrl;
    fn from_str(s: &str) -> Result<Url, BadUrl> {
        const HINT: &str = "nodes://, file://, dns://, token://, etcd://, consul:// or zk://";
        let s = s.trim();
        if s.len() > MAX_URL_BYTES || s.chars().any(char::is_control) {
            return Err(bad_url(s, "is not a URL: it is too long, or has line breaks", HINT));
        }

        let default_scheme = if s.starts_with('/') { "file" } else { "nodes" };
        let (name, rest) = s.split_once("://").unwrap_or((default_scheme, s));
        let Some(&(_, scheme)) = SCHEMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) else {
            return Err(bad_url(name, "is no way to discover managers", HINT));
        };
        // File paths may contain spaces, and lists may have them after commas.
        if !matches!(scheme, Scheme::File | Scheme::Nodes) && rest.contains(char::is_whitespace) {
            return Err(bad_url(s, "has blanks", HINT));
        }

        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let ttl = parse_ttl_query(query)?;
        if scheme == Scheme::File {
            if !rest.starts_with('/') {
                return Err(bad_url(rest, "is no absolute path", "file:///etc/netd/managers"));
            }
            return Ok(Url {
                scheme,
                hosts: Vec::new(),
                port_said: false,
                path: rest.to_owned(),
                ttl,
            });
        }

        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_matches('/');
        if scheme == Scheme::Nodes {
            let hosts = expand_list(hosts)?;
            return Ok(Url {
                scheme,
                hosts,
                port_said: true,
                path: String::new(),
                ttl,
            });
        }

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~/".contains(c);
        if !path.chars().all(is_allowed) || path.split('/').any(|p| p == "." || p == "..") {
            return Err(bad_url(
                path,
                "is no path of letters, digits and -._~/",
                "zk://127.0.0.1/production",
            ));
        }

        let hosts: Vec<(String, bool)> = hosts
            .split(',')
            .map(|host| with_port(host, scheme.port()))
            .collect::<Result<_, _>>()?;
        Ok(Url {
            scheme,
            port_said: hosts.iter().any(|(_, explicit)| *explicit),
            hosts: hosts.into_iter().map(|(host, _)| host).collect(),
            path: path.to_owned(),
            ttl,
        })
    }
}

/// Parses a URL's query, whose only parameter is `ttl`.
fn parse_ttl_query(query: &str) -> Result<Duration, BadUrl> {
    match query.split_once('=') {
        None if query.is_empty() => Ok(DEFAULT_TTL),
        Some(("ttl", value)) => parse_time(value)
            .map(Duration::from_millis)
            .filter(|ttl| (MIN_TTL..=MAX_TTL).contains(ttl))
            .ok_or_else(|| bad_url(value, "is no time to live", "ttl=3s to ttl=24h")),
        _ => Err(bad_url(query, "is not known behind the question mark", "?ttl=30s")),
    }
}

fn is_host_name(host: &str) -> bool {
    host.len() <= MAX_NAME_BYTES && host.split('.').all(is_host_label)
}

fn is_host_label(label: &str) -> bool {
    (1..=MAX_LABEL_BYTES).contains(&label.len())
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

/// Adds the default port to `host[:port]`, and returns whether the port was explicit. The host is a name or an IP
/// address; IPv6 needs brackets before a port.
fn with_port(s: &str, default: u16) -> Result<(String, bool), BadUrl> {
    let invalid = |why| bad_url(s, why, "198.51.100.1:2377, [2001:db8::1]:2377 or host.example.net");
    if let Ok(ip) = s.parse::<Ipv6Addr>() {
        return Ok((format!("[{ip}]:{default}"), false));
    }

    let (host, port) = match s.strip_prefix('[').and_then(|r| r.split_once(']')) {
        Some((ip, after)) => {
            let ip: Ipv6Addr = ip.parse().map_err(|_| invalid("has no IPv6 address in its brackets"))?;
            let port = match after {
                "" => None,
                _ => Some(
                    after
                        .strip_prefix(':')
                        .ok_or_else(|| invalid("has text after its closing bracket"))?,
                ),
            };
            (format!("[{ip}]"), port)
        }
        None => match s.split_once(':') {
            Some((host, port)) => (host.to_owned(), Some(port)),
            None => (s.to_owned(), None),
        },
    };

    if !host.starts_with('[') && !is_host_name(&host) {
        return Err(invalid("is neither an address nor a name"));
    }
    let looks_like_ipv4 = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if looks_like_ipv4 && host.parse::<std::net::Ipv4Addr>().is_err() {
        return Err(invalid("is no IPv4 address"));
    }

    match port {
        None => Ok((format!("{host}:{default}"), false)),
        Some(port) => match port.parse::<u16>() {
            Ok(port) if port > 0 => Ok((format!("{host}:{port}"), true)),
            _ => Err(invalid("has no port between 1 and 65535")),
        },
    }
}

/// Validates a manager's address, and adds the default port if it has none.
pub fn parse_address(s: &str) -> Result<String, BadUrl> {
    with_port(s, MANAGER_PORT).map(|(a, _)| a)
}

/// Expands each `[a:b]` in an entry to the numbers from `a` to `b`.
pub fn expand_entry(entry: &str) -> Result<Vec<String>, BadUrl> {
    let hint = "10.0.0.[1:9]:2377";
    let Some(RangePattern {
        before,
        from,
        to,
        after,
    }) = find_range(entry)
    else {
        return Ok(vec![parse_address(entry)?]);
    };
    if from > to || to - from >= MAX_ADDRESSES {
        return Err(bad_url(entry, "has a range that is empty or too wide", hint));
    }

    let mut expanded = Vec::new();
    for n in from..=to {
        expanded.extend(expand_entry(&format!("{before}{n}{after}"))?);
        if expanded.len() > MAX_ADDRESSES {
            return Err(bad_url(entry, "expands to more than 4096 addresses", hint));
        }
    }
    Ok(expanded)
}

/// A text of the form `before[from:to]after`.
struct RangePattern<'a> {
    before: &'a str,
    from: usize,
    to: usize,
    after: &'a str,
}

/// Finds the first `[a:b]` of two decimal numbers. An IPv6 address in brackets has more colons, and is skipped.
fn find_range(text: &str) -> Option<RangePattern<'_>> {
    let mut offset = 0;
    loop {
        let open = offset + text.get(offset..)?.find('[')?;
        let close = open + text.get(open..)?.find(']')?;
        if let Some((from, to)) = text.get(open + 1..close)?.split_once(':')
            && let Some(from) = parse_range_bound(from)
            && let Some(to) = parse_range_bound(to)
        {
            return Some(RangePattern {
                before: text.get(..open)?,
                from,
                to,
                after: text.get(close + 1..)?,
            });
        }
        offset = close + 1;
    }
}

/// Parses up to five digits, which is enough for a port.
fn parse_range_bound(text: &str) -> Option<usize> {
    if text.len() > 5 || !text.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Expands a comma-separated list of entries.
pub fn expand_list(text: &str) -> Result<Vec<String>, BadUrl> {
    let mut expanded = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|e| !e.is_empty()) {
        expanded.extend(expand_entry(entry)?);
        if expanded.len() > MAX_ADDRESSES {
            return Err(bad_url(text, "expands to more than 4096 addresses", "fewer of them"));
        }
    }
    Ok(expanded)
}

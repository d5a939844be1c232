//! The wire protocol of `lab-tool`, and its JSON reports.
//!
//! A request is one line:
//!
//! - `WHO`: answer one line.
//! - `BYE`: answer one line and close.
//! - `SOURCE <bytes> <bytes per second>`: send the pattern; a rate of 0 is unlimited.
//! - `SINK`: read the pattern until shutdown, then answer `<bytes> <wrong bytes>`.
//! - An HTTP/1 request for any path.
//!
//! The server identifies itself as `<host>/<task> <client address>`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A prime length, so that a shift by any power of two is detected.
pub const PATTERN: usize = 65_521;

/// The payload of transfers: byte `o` is `pattern()[o % PATTERN]`.
pub fn pattern() -> Vec<u8> {
    let mut state = 0x9e37_79b9_u32;
    (0..PATTERN)
        .map(|_| {
            // xorshift32 (Marsaglia 2003): any sequence without short periods would do.
            state ^= state << 13;
            state ^= state >> 17;
            state ^= state << 5;
            state.to_le_bytes()[0]
        })
        .collect()
}

/// Compares what was received with the pattern.
#[derive(Debug)]
pub struct Checker {
    pattern: Vec<u8>,
    at: usize,
    /// Bytes seen.
    pub received: u64,
    /// Bytes that differ from the pattern.
    pub wrong: u64,
}

impl Default for Checker {
    fn default() -> Checker {
        Checker {
            pattern: pattern(),
            at: 0,
            received: 0,
            wrong: 0,
        }
    }
}

impl Checker {
    /// Checks the next bytes.
    pub fn take(&mut self, mut data: &[u8]) {
        self.received += data.len() as u64;
        while !data.is_empty() {
            let expected = self.pattern.get(self.at..).unwrap_or_default();
            let n = expected.len().min(data.len());
            let (head, rest) = data.split_at(n);
            let (same, _) = expected.split_at(n);
            if head != same {
                self.wrong += head.iter().zip(same).filter(|(a, b)| a != b).count() as u64;
            }
            self.at = (self.at + n) % PATTERN;
            data = rest;
        }
    }
}

/// The result of `lab-tool tally`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Connections or datagrams tried.
    pub tried: u64,
    /// Answers per backend, `host/task`.
    pub answered: BTreeMap<String, u64>,
    /// Failures by kind.
    pub failed: BTreeMap<String, u64>,
    /// Client addresses as the backends saw them, with counts.
    pub seen_as: BTreeMap<IpAddr, u64>,
    /// The connections' local addresses.
    pub own: BTreeSet<IpAddr>,
    /// Answers where the backend saw this side's address.
    pub address_kept: u64,
    /// Longest time without an answer, milliseconds.
    pub longest_gap_ms: u64,
    /// Start of the last try that failed, milliseconds since 1970.
    pub last_failure_at: Option<u64>,
    /// Like `last_failure_at`, for the first failure.
    pub first_failure_at: Option<u64>,
    /// Start of the last try that each backend answered, milliseconds since 1970.
    pub last_answer_at: BTreeMap<String, u64>,
    /// Wall time, milliseconds.
    pub took_ms: u64,
}

impl Tally {
    /// Tries that were answered.
    pub fn ok(&self) -> u64 {
        self.answered.values().sum()
    }

    /// Attempts that failed.
    pub fn errors(&self) -> u64 {
        self.failed.values().sum()
    }

    /// The hosts whose tasks answered.
    pub fn hosts(&self) -> BTreeSet<&str> {
        self.answered.keys().filter_map(|who| who.split('/').next()).collect()
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{} answered", self.ok(), self.tried)?;
        for (who, count) in &self.answered {
            write!(f, ", {who} {count}")?;
        }
        for (kind, count) in &self.failed {
            write!(f, ", {kind} {count}")?;
        }
        let seen: Vec<String> = self.seen_as.keys().map(IpAddr::to_string).collect();
        write!(
            f,
            "; client seen as {}",
            if seen.is_empty() {
                "-".to_owned()
            } else {
                seen.join(" ")
            }
        )
    }
}

/// The result of `lab-tool fetch`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// Bytes requested.
    pub wanted: u64,
    /// Bytes received.
    pub received: u64,
    /// Received bytes that differ from the pattern.
    pub wrong: u64,
    /// Longest time without data, milliseconds.
    pub longest_gap_ms: u64,
    /// Wall time, milliseconds.
    pub took_ms: u64,
    /// Why it ended early.
    pub error: Option<String>,
}

impl Transfer {
    /// Bytes that were missing or corrupt.
    pub fn lost(&self) -> u64 {
        self.wanted.saturating_sub(self.received) + self.wrong
    }
}

/// The result of `lab-tool hold`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldConnections {
    /// Connections that were made.
    pub connections: u64,
    /// Requests that were answered.
    pub requests: u64,
    /// Connections and requests that failed, by kind.
    pub failed: BTreeMap<String, u64>,
    /// Connections that the other side ended before their time, between two requests.
    pub cut: u64,
    /// Wall time, milliseconds.
    pub took_ms: u64,
}

impl HeldConnections {
    /// Connections and requests that failed.
    pub fn errors(&self) -> u64 {
        self.failed.values().sum()
    }
}

/// The result of `lab-tool load`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    /// `count` per second; Gbit/s for bulk transfers.
    pub per_second: f64,
    /// Total connections, requests or bytes.
    pub count: u64,
    pub failed: u64,
    /// Wall time, milliseconds.
    pub took_ms: u64,
}

/// The report of `lab-tool queries`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Queries {
    pub answered: u64,
    /// Queries without a reply, or without an address in it.
    pub lost: u64,
    pub seconds: f64,
    pub cpu_seconds: f64,
    /// The longest time without an answer, in seconds.
    pub longest_pause: f64,
}

/// A DNS query of type A.
pub fn address_query(name: &str) -> Vec<u8> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

/// Splits the answer to `WHO`: who answered, and the client address that it saw.
pub fn parse_answer(line: &str) -> Option<(String, IpAddr)> {
    let mut words = line.split_ascii_whitespace();
    let who = words.next()?;
    let address = words.next()?.parse().ok()?;
    Some((who.to_owned(), address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checker_counts_what_is_wrong_and_what_is_missing() {
        let all: Vec<u8> = pattern().into_iter().cycle().take(3 * PATTERN + 17).collect();
        let mut clean = Checker::default();
        all.chunks(1000).for_each(|c| clean.take(c));
        assert_eq!((clean.received, clean.wrong), (all.len() as u64, 0));

        let mut flipped = all.clone();
        flipped[PATTERN + 5] ^= 1;
        let mut checker = Checker::default();
        flipped.chunks(777).for_each(|c| checker.take(c));
        assert_eq!(checker.wrong, 1);

        let mut shifted = Checker::default();
        shifted.take(&all[1..]);
        assert!(
            shifted.wrong > shifted.received / 2,
            "octets in the wrong place are wrong"
        );
    }

    #[test]
    fn an_answer_is_read_and_garbage_is_not() {
        assert_eq!(
            parse_answer("n1/web.1 198.18.0.101\n"),
            Some(("n1/web.1".to_owned(), "198.18.0.101".parse().unwrap()))
        );
        for bad in ["", "n1/web.1", "n1/web.1 nowhere"] {
            assert_eq!(parse_answer(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_transfer_tells_what_was_lost() {
        let t = Transfer {
            wanted: 100,
            received: 90,
            wrong: 3,
            ..Transfer::default()
        };
        assert_eq!(t.lost(), 13);
    }
}

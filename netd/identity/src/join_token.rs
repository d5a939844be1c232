//! Join tokens: `NETD1-<pin>-<secret>`. The pin is the SHA-256 of the CA's certificate, so a node can verify the
//! manager before sending the secret. The secret determines the role.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    path::Path,
    str::FromStr,
    time::{Duration, Instant},
};

use crate::IdentityError;

/// In bytes: 160 bits.
pub(crate) const SECRET: usize = 20;
/// In bytes: a SHA-256 digest.
const PIN: usize = 32;
const PREFIX: &str = "NETD1";
/// Lengths of pin and secret in base32.
const PIN_DIGITS: usize = (PIN * 8).div_ceil(5);
const SECRET_DIGITS: usize = (SECRET * 8).div_ceil(5);
/// The hyphen, and the dashes that word processors substitute for it.
const DASHES: [char; 4] = ['-', '\u{2010}', '\u{2011}', '\u{2013}'];
/// Maximum length of pasted text to search, in bytes.
const MAX_TEXT: usize = 4096;
/// RFC 4648 6, in lower case, without padding.
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the CA's certificate (DER).
    pub pin: [u8; PIN],
    /// Sent to the manager.
    pub secret: [u8; SECRET],
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Logs must not hold the secret.
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}-{}-{}", encode(&self.pin), encode(&self.secret))
    }
}

impl FromStr for JoinToken {
    type Err = IdentityError;
    /// Extracts the token from pasted text. Tolerates quotes, comments, line breaks and a whole `netctl cluster join`
    /// command.
    fn from_str(s: &str) -> Result<Self, IdentityError> {
        if s.len() > MAX_TEXT {
            return Err(IdentityError::Token("is too long"));
        }
        let lines = s.lines().filter(|line| !line.trim_start().starts_with('#'));
        let text = lines.collect::<Vec<_>>().join("\n");
        let mut found = starts(&text).map(read);
        let first = found
            .next()
            .ok_or(IdentityError::Token("does not begin with NETD1-"))??;
        match found.any(|other| other.is_ok_and(|other| other != first)) {
            true => Err(IdentityError::Token(
                "is followed by another one: keep the one to join with",
            )),
            false => Ok(first),
        }
    }
}

/// Yields the text after each `NETD1-`.
fn starts(text: &str) -> impl Iterator<Item = &str> {
    text.char_indices().filter_map(|(at, _)| {
        let (prefix, rest) = text.get(at..)?.split_at_checked(PREFIX.len())?;
        let rest = rest.strip_prefix(DASHES)?;
        prefix.eq_ignore_ascii_case(PREFIX).then_some(rest)
    })
}

/// Parses the part of a token after `NETD1-`.
fn read(mut rest: &str) -> Result<JoinToken, IdentityError> {
    let mut digits = |length| take_digits(&mut rest, length);
    let (pin, dash, secret) = (digits(PIN_DIGITS), digits(1), digits(SECRET_DIGITS));
    if rest.starts_with(|c: char| c.is_ascii_alphanumeric() || DASHES.contains(&c)) {
        return Err(IdentityError::Token("is longer than a token"));
    }
    let wrong = || IdentityError::Token("is cut short, or has a character that is invalid in a token");
    if !dash.starts_with(DASHES) {
        return Err(wrong());
    }
    let octets = |text: &str| decode(text).ok_or_else(wrong);
    Ok(JoinToken {
        pin: octets(&pin)?.try_into().map_err(|_| wrong())?,
        secret: octets(&secret)?.try_into().map_err(|_| wrong())?,
    })
}

/// Takes at most `length` characters, skipping line breaks.
pub(crate) fn take_digits(rest: &mut &str, length: usize) -> String {
    (0..length).map_while(|_| next(rest)).collect()
}

/// Returns the next character, skipping a line break and the spaces and backslashes around it.
fn next(rest: &mut &str) -> Option<char> {
    let after = rest.trim_start_matches(|c: char| c.is_whitespace() || c == '\\');
    if rest.get(..rest.len() - after.len())?.contains('\n') {
        *rest = after;
    }
    let c = rest.chars().next()?;
    *rest = rest.get(c.len_utf8()..)?;
    Some(c)
}

impl JoinToken {
    /// Whether the token pins one of these certificates (PEM).
    pub fn pins(&self, ca: &str) -> bool {
        use ring::digest::{SHA256, digest};
        use rustls::pki_types::{CertificateDer, pem::PemObject};
        CertificateDer::pem_slice_iter(ca.as_bytes())
            .flatten()
            .any(|der| digest(&SHA256, &der).as_ref() == self.pin)
    }
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    let mut out = String::new();
    let (mut buffer, mut bits) = (0u32, 0);
    for b in bytes {
        buffer = (buffer << 8) | u32::from(*b);
        bits += 8;
        while bits >= 5 {
            bits -= 5;
            out.push(digit(buffer >> bits));
        }
    }
    if bits > 0 {
        out.push(digit(buffer << (5 - bits)));
    }
    out
}

fn digit(n: u32) -> char {
    let i = usize::try_from(n & 31).unwrap_or(0);
    BASE32.get(i).map_or('?', |b| char::from(*b))
}

pub(crate) fn decode(s: &str) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let (mut buffer, mut bits) = (0u32, 0);
    for c in s.bytes() {
        let value = BASE32.iter().position(|b| *b == c.to_ascii_lowercase())?;
        buffer = ((buffer << 5) | u32::try_from(value).ok()?) & 0xffff;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            out.push(u8::try_from((buffer >> bits) & 0xff).ok()?);
        }
    }
    // Bits left over must be padding.
    (buffer & ((1 << bits) - 1) == 0).then_some(out)
}

/// The rate limiter's key. For IPv6 it is the /64, which one host may own entirely.
fn source(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) & !u128::from(u64::MAX)).into()),
        v4 => v4,
    }
}

/// Limits token guessing: too many failures block an address for a minute. A global limit bounds the memory; it is
/// high, so that a few attackers cannot lock out real nodes.
#[derive(Debug, Default)]
pub struct TokenLimiter {
    failed: BTreeMap<IpAddr, (u32, Instant)>,
    all: Option<(u32, Instant)>,
}

impl TokenLimiter {
    /// Failures allowed per address within `WINDOW`.
    pub const PER_ADDRESS: u32 = 5;
    /// Failures allowed in total within `WINDOW`.
    pub const TOTAL: u32 = 4096;
    pub const WINDOW: Duration = Duration::from_secs(60);

    /// Whether this address may make an attempt now.
    pub fn open(&mut self, now: Instant, from: IpAddr) -> bool {
        let from = source(from);
        let fresh = |since: &Instant| now.saturating_duration_since(*since) < Self::WINDOW;
        self.failed.retain(|_, (_, since)| fresh(since));
        self.all = self.all.filter(|(_, since)| fresh(since));
        self.all.is_none_or(|(n, _)| n < Self::TOTAL)
            && self.failed.get(&from).is_none_or(|(n, _)| *n < Self::PER_ADDRESS)
    }

    /// Counts a failure. The map stays small, because `TOTAL` failures block everyone.
    pub fn failed(&mut self, now: Instant, from: IpAddr) {
        let entry = self.failed.entry(source(from)).or_insert((0, now));
        *entry = (entry.0 + 1, now);
        let (n, since) = self.all.unwrap_or((0, now));
        self.all = Some((n + 1, since));
    }
}

/// Reads a token file. Also used by `netd --check`.
pub fn read_token(path: &Path) -> Result<JoinToken, String> {
    let about = |why: &dyn std::fmt::Display| format!("the token file {}: {why}", path.display());
    let bytes = std::fs::read(path).map_err(|e| about(&e))?;
    let text = model::text::decode(&bytes).map_err(|e| about(&e))?;
    text.parse().map_err(|e| about(&e))
}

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

use data_encoding::BASE32_NOPAD_NOCASE;

use crate::IdentityError;

pub(crate) const SECRET_BYTES: usize = 20;
/// The length of a SHA-256 digest.
const PIN_BYTES: usize = 32;
const PREFIX: &str = "NETD1";
/// Lengths of pin and secret in base32.
const PIN_DIGITS: usize = (PIN_BYTES * 8).div_ceil(5);
const SECRET_DIGITS: usize = (SECRET_BYTES * 8).div_ceil(5);
/// The hyphen, and the dashes that word processors substitute for it.
const DASHES: [char; 4] = ['-', '\u{2010}', '\u{2011}', '\u{2013}'];
/// Maximum length of pasted text to search, in bytes.
const MAX_TEXT_BYTES: usize = 4096;

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the CA's certificate (DER).
    pub pin: [u8; PIN_BYTES],
    /// Sent to the manager.
    pub secret: [u8; SECRET_BYTES],
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Logs must not hold the secret.
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}-{}-{}",
            encode_base32(&self.pin),
            encode_base32(&self.secret)
        )
    }
}

impl FromStr for JoinToken {
    type Err = IdentityError;
    /// Extracts the token from pasted text. Tolerates quotes, comments, line breaks and a whole `netctl cluster join`
    /// command.
    fn from_str(s: &str) -> Result<Self, IdentityError> {
        if s.len() > MAX_TEXT_BYTES {
            return Err(IdentityError::Token("is too long"));
        }

        let lines = s.lines().filter(|line| !line.trim_start().starts_with('#'));
        let text = lines.collect::<Vec<_>>().join("\n");
        let mut found = token_candidates(&text).map(parse_after_prefix);
        let first = found
            .next()
            .ok_or(IdentityError::Token("does not begin with NETD1-"))??;
        if found.any(|other| other.is_ok_and(|other| other != first)) {
            return Err(IdentityError::Token(
                "is followed by another one: keep the one to join with",
            ));
        }
        Ok(first)
    }
}

/// Yields the text after each `NETD1-`.
fn token_candidates(text: &str) -> impl Iterator<Item = &str> {
    text.char_indices().filter_map(|(at, _)| {
        let (prefix, rest) = text.get(at..)?.split_at_checked(PREFIX.len())?;
        let rest = rest.strip_prefix(DASHES)?;
        prefix.eq_ignore_ascii_case(PREFIX).then_some(rest)
    })
}

/// Parses the part of a token after `NETD1-`.
fn parse_after_prefix(mut rest: &str) -> Result<JoinToken, IdentityError> {
    let pin = take_digits(&mut rest, PIN_DIGITS);
    let dash = take_digits(&mut rest, 1);
    let secret = take_digits(&mut rest, SECRET_DIGITS);
    if rest.starts_with(|c: char| c.is_ascii_alphanumeric() || DASHES.contains(&c)) {
        return Err(IdentityError::Token("is longer than a token"));
    }

    let malformed = || IdentityError::Token("is cut short, or has a character that is invalid in a token");
    if !dash.starts_with(DASHES) {
        return Err(malformed());
    }
    let pin = decode_base32(&pin).ok_or_else(malformed)?;
    let secret = decode_base32(&secret).ok_or_else(malformed)?;
    Ok(JoinToken {
        pin: pin.try_into().map_err(|_| malformed())?,
        secret: secret.try_into().map_err(|_| malformed())?,
    })
}

/// Takes at most `length` characters, skipping line breaks.
pub(crate) fn take_digits(rest: &mut &str, length: usize) -> String {
    (0..length).map_while(|_| next_char(rest)).collect()
}

/// Returns the next character, skipping a line break and the spaces and backslashes around it.
fn next_char(rest: &mut &str) -> Option<char> {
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

/// RFC 4648 6, in lower case, without padding.
pub(crate) fn encode_base32(bytes: &[u8]) -> String {
    BASE32_NOPAD_NOCASE.encode(bytes).to_ascii_lowercase()
}

pub(crate) fn decode_base32(text: &str) -> Option<Vec<u8>> {
    BASE32_NOPAD_NOCASE.decode(text.as_bytes()).ok()
}

/// The rate limiter's key. For IPv6 it is the /64, which one host may own entirely.
fn rate_limit_key(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) & !u128::from(u64::MAX)).into()),
        v4 => v4,
    }
}

/// Limits token guessing: too many failures block an address for a minute. A global limit bounds the memory; it is
/// high, so that a few attackers cannot lock out real nodes.
#[derive(Debug, Default)]
pub struct TokenLimiter {
    by_address: BTreeMap<IpAddr, Failures>,
    total: Option<Failures>,
}

/// A count of failed attempts, which is forgotten [`TokenLimiter::WINDOW`] after `since`.
#[derive(Debug)]
struct Failures {
    count: u32,
    since: Instant,
}

impl Failures {
    fn new(since: Instant) -> Failures {
        Failures { count: 0, since }
    }

    fn has_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= TokenLimiter::WINDOW
    }
}

impl TokenLimiter {
    /// Failures allowed per address within `WINDOW`.
    pub const PER_ADDRESS: u32 = 5;
    /// Failures allowed in total within `WINDOW`.
    pub const TOTAL: u32 = 4096;
    pub const WINDOW: Duration = Duration::from_secs(60);

    /// Whether this address may make an attempt now.
    pub fn allows_attempt(&mut self, now: Instant, from: IpAddr) -> bool {
        self.by_address.retain(|_, failures| !failures.has_expired(now));
        self.total.take_if(|failures| failures.has_expired(now));

        let of_address = self.by_address.get(&rate_limit_key(from));
        self.total.as_ref().is_none_or(|failures| failures.count < Self::TOTAL)
            && of_address.is_none_or(|failures| failures.count < Self::PER_ADDRESS)
    }

    /// Counts a failure. The map stays small, because `TOTAL` failures block everyone.
    pub fn record_failure(&mut self, now: Instant, from: IpAddr) {
        // Each failure restarts its address's window. The global window runs from its first failure.
        let of_address = self
            .by_address
            .entry(rate_limit_key(from))
            .or_insert(Failures::new(now));
        of_address.count += 1;
        of_address.since = now;

        self.total.get_or_insert(Failures::new(now)).count += 1;
    }
}

/// Reads a token file. Also used by `netd --check`.
pub fn read_token(path: &Path) -> Result<JoinToken, String> {
    // The user may have written the token itself in place of a path.
    let shown_path = netd_config::hide_secrets(&path.to_string_lossy());
    let describe_error = |why: &dyn std::fmt::Display| format!("the token file {shown_path}: {why}");
    let bytes = std::fs::read(path).map_err(|e| describe_error(&e))?;
    let text = model::text::decode(&bytes).map_err(|e| describe_error(&e))?;
    text.parse().map_err(|e| describe_error(&e))
}

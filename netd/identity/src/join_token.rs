//! The token that a node joins with: `NETD1-<pin>-<secret>`. The pin is the SHA-256 of the CA's certificate, so that the
//! joining node knows the manager before it tells the secret; which secret it is decides the role.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    path::Path,
    str::FromStr,
    time::{Duration, Instant},
};

use crate::IdentityError;

/// Octets of a token's secret: 160 bits.
pub(crate) const SECRET: usize = 20;
/// Octets of a pin (SHA-256).
const PIN: usize = 32;
const PREFIX: &str = "NETD1";
/// Digits of both in base32.
const PIN_DIGITS: usize = (PIN * 8).div_ceil(5);
const SECRET_DIGITS: usize = (SECRET * 8).div_ceil(5);
/// The hyphen, and what word processors make of it.
const DASHES: [char; 4] = ['-', '\u{2010}', '\u{2011}', '\u{2013}'];
/// Longest text in which a token is looked for, octets.
const MAX_TEXT: usize = 4096;
/// RFC 4648 6, in lower case, without padding.
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// A token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the CA's certificate (DER).
    pub pin: [u8; PIN],
    /// What is told to the manager.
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
    /// Finds the token in what people paste: with quotes or comments around it, broken over lines, or the whole
    /// `netctl cluster join` command.
    fn from_str(s: &str) -> Result<Self, IdentityError> {
        if s.len() > MAX_TEXT {
            return Err(IdentityError::Token("is too long to be one"));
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

/// What follows each `NETD1-` of a text.
fn starts(text: &str) -> impl Iterator<Item = &str> {
    text.char_indices().filter_map(|(at, _)| {
        let (prefix, rest) = text.get(at..)?.split_at_checked(PREFIX.len())?;
        let rest = rest.strip_prefix(DASHES)?;
        prefix.eq_ignore_ascii_case(PREFIX).then_some(rest)
    })
}

/// A token behind its `NETD1-`.
fn read(mut rest: &str) -> Result<JoinToken, IdentityError> {
    let mut digits = |length| take_digits(&mut rest, length);
    let (pin, dash, secret) = (digits(PIN_DIGITS), digits(1), digits(SECRET_DIGITS));
    if rest.starts_with(|c: char| c.is_ascii_alphanumeric() || DASHES.contains(&c)) {
        return Err(IdentityError::Token("is longer than a token"));
    }
    let wrong = || IdentityError::Token("is cut short, or has a character that no token has");
    if !dash.starts_with(DASHES) {
        return Err(wrong());
    }
    let octets = |text: &str| decode(text).ok_or_else(wrong);
    Ok(JoinToken {
        pin: octets(&pin)?.try_into().map_err(|_| wrong())?,
        secret: octets(&secret)?.try_into().map_err(|_| wrong())?,
    })
}

/// At most `length` characters, over line breaks.
pub(crate) fn take_digits(rest: &mut &str, length: usize) -> String {
    (0..length).map_while(|_| next(rest)).collect()
}

/// The next character; a line break, with the blanks and backslashes around it, is passed over.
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
    /// Whether one of the certificates (PEM) is the CA's that the token pins.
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

/// Whom a try is counted for: in IPv6 one host has a whole /64.
fn source(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(a) => IpAddr::V6((u128::from(a) & !u128::from(u64::MAX)).into()),
        v4 => v4,
    }
}

/// Bounds how fast secrets can be guessed: an address is let in again a minute after its last failures. So are all, after
/// very many, which bounds the memory; a few attackers must not keep good nodes out.
#[derive(Debug, Default)]
pub struct TokenLimiter {
    failed: BTreeMap<IpAddr, (u32, Instant)>,
    all: Option<(u32, Instant)>,
}

impl TokenLimiter {
    /// Failures of one address within [`Gate::WINDOW`].
    pub const PER_ADDRESS: u32 = 5;
    /// Failures of all together within [`Gate::WINDOW`].
    pub const TOTAL: u32 = 4096;
    /// See above.
    pub const WINDOW: Duration = Duration::from_secs(60);

    /// Whether a try from this address may be looked at now.
    pub fn open(&mut self, now: Instant, from: IpAddr) -> bool {
        let from = source(from);
        let fresh = |since: &Instant| now.saturating_duration_since(*since) < Self::WINDOW;
        self.failed.retain(|_, (_, since)| fresh(since));
        self.all = self.all.filter(|(_, since)| fresh(since));
        self.all.is_none_or(|(n, _)| n < Self::TOTAL)
            && self.failed.get(&from).is_none_or(|(n, _)| *n < Self::PER_ADDRESS)
    }

    /// Counts a failure. The map stays small: [`Gate::TOTAL`] failures close the gate for all.
    pub fn failed(&mut self, now: Instant, from: IpAddr) {
        let entry = self.failed.entry(source(from)).or_insert((0, now));
        *entry = (entry.0 + 1, now);
        let (n, since) = self.all.unwrap_or((0, now));
        self.all = Some((n + 1, since));
    }
}

/// The token in a file; also what `netd --check` looks at.
pub fn read_token(path: &Path) -> Result<JoinToken, String> {
    let about = |why: &dyn std::fmt::Display| format!("the token file {}: {why}", path.display());
    let bytes = std::fs::read(path).map_err(|e| about(&e))?;
    let text = model::text::decode(&bytes).map_err(|e| about(&e))?;
    text.parse().map_err(|e| about(&e))
}

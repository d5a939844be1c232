//! Records the attempts to get a certificate for one host name, and schedules the next one.
//!
//! The leader calls [`OrderRecord::begin`] and [`OrderRecord::end`] around each attempt, and replicates the
//! record to all managers. So a new leader resumes an interrupted attempt, and elections cannot exhaust the
//! CA's rate limits. Times are in seconds since 1970.
//!
//! After a success, a record allows no order for a third of the certificate's life, which keeps a wrong clock from
//! causing a loop. A renewal window of the CA may shorten that pause, because a revocation cannot wait. The shortened
//! pause grows with each early renewal in a row.

use std::time::Duration;

use model::{ApiError, hint, spec::AcmeChallenge};
use netd_util::exponential_delay;
use serde::{Deserialize, Serialize};

use crate::{
    Authority, Certificate,
    renewal::{RenewalInfo, RenewalSchedule},
};

/// The delay after a first failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(60);
/// With this growth of the delay, the first hour has four attempts. Let's Encrypt allows five.
const RETRY_FACTOR: u32 = 4;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(6 * 3600);
/// A delay that is safe for any number of attempts: Let's Encrypt forgives one failure every 12 minutes.
const SUSTAINABLE_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);
/// A longer `Retry-After` from the CA is cut to this.
const MAX_RETRY_AFTER_SECS: u64 = 8 * 86_400;
const MIN_SECS_AFTER_SUCCESS: u64 = 5;
/// From this attempt on, a failure discards the order. One that the CA never finishes must not block the name.
const DISCARD_ORDER_AT_ATTEMPT: u32 = 3;
/// How many leaders in a row may work on one attempt without a delay.
const MAX_LEADERS: u32 = 4;
/// Later attempts do not name the certificate that they replace, in case that is what the CA objects to.
const MAX_ATTEMPTS_WITH_REPLACES: u32 = 2;
/// Messages of the CA and of lego are cut to this length.
const MAX_MESSAGE_CHARS: usize = 500;

/// An order that the CA has accepted. With its key, a later leader can finish it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenOrder {
    pub url: String,
    /// The private key of the future certificate, in PEM.
    pub key: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderFailure {
    /// The message for the user, including its hint.
    pub why: String,
    /// Whether the CA has rejected the order for good. Otherwise a later attempt can resume it.
    pub is_final: bool,
    /// The CA's `Retry-After`, in seconds.
    pub pause: u64,
}

impl OrderFailure {
    /// Words a failure that leaves the order resumable. `why` may quote a stranger's server, so it is sanitized.
    pub fn new(why: &str, advice: &str) -> OrderFailure {
        let why: String = why
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(MAX_MESSAGE_CHARS)
            .collect();
        OrderFailure {
            // A semicolon would let the text pass for a hint of netd's.
            why: hint::inline(&why.replace(';', ","), advice),
            is_final: false,
            pause: 0,
        }
    }
}

impl From<ApiError> for OrderFailure {
    fn from(error: ApiError) -> OrderFailure {
        OrderFailure::new(&error.message, &error.hint)
    }
}

/// The state of one name's orders. The managers store it as JSON among their secrets, since it holds keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderRecord {
    /// The chain and its key.
    pub(crate) pem: Option<String>,
    /// The directory and the account that `pem` is from.
    issuer: String,
    /// The open order with an HTTP challenge.
    pub order: Option<OpenOrder>,
    /// The private key, in PEM, for whose CSR lego is getting a certificate in the current attempt.
    pub dns_order_key: Option<String>,
    /// The checksum of the last attempt's [`Authority`].
    settings: [u8; 8],
    began_at: u64,
    /// Attempts since the last success.
    attempts: u32,
    /// How many leaders have worked on the current attempt, or 0 if it has ended.
    leaders: u32,
    /// When netd's own backoff ends.
    next_at: u64,
    /// When the CA's `Retry-After` ends.
    allowed_at: u64,
    failure: Option<String>,
    /// The CA's renewal information about `pem`.
    renewal: RenewalSchedule,
    /// Whether the CA wants `pem` renewed within the first third of its lifetime.
    is_renewed_early: bool,
    /// How many certificates in a row before `pem` were renewed so early.
    early_renewals: u32,
}

impl OrderRecord {
    /// The prefix of the secret's name. The host name follows it.
    pub const SECRET_PREFIX: &str = "https.name.";

    /// Parses a stored record. An unreadable one counts as empty.
    pub fn decode(json: &[u8]) -> OrderRecord {
        serde_json::from_slice(json).unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn certificate(&self, name: &str) -> Option<Certificate> {
        Certificate::parse(self.pem.as_ref()?.as_bytes(), name).ok()
    }

    /// Whether an attempt has begun but not ended, and one more leader may take it over at once.
    pub(crate) fn is_resumable(&self) -> bool {
        (1..MAX_LEADERS).contains(&self.leaders)
    }

    /// Returns when the next attempt should begin. 0 means at once.
    pub(crate) fn due_at(
        &self,
        authority: &Authority,
        challenge: AcmeChallenge,
        certificate: Option<&Certificate>,
    ) -> u64 {
        let needed_at = match certificate {
            Some(certificate) if self.issuer == authority.account() => {
                self.renewal.renew_at.unwrap_or(certificate.default_renewal_at())
            }
            _ => 0,
        };

        let allowed_at = if self.settings != authority.checksum(challenge) {
            // New settings may have fixed the cause of a failure, so they end the backoff.
            0
        } else if self.is_resumable() {
            self.began_at
        } else {
            self.next_at.max(self.allowed_at)
        };
        needed_at.max(allowed_at)
    }

    /// Why the last attempt with these settings has failed.
    pub(crate) fn failure(&self, authority: &Authority, challenge: AcmeChallenge) -> Option<&str> {
        let failure = self.failure.as_deref()?;
        if self.settings != authority.checksum(challenge) {
            return None;
        }
        Some(failure)
    }

    /// Starts an attempt, or takes over an interrupted one. Store the record before contacting the CA.
    pub fn begin(&mut self, authority: &Authority, challenge: AcmeChallenge, now: u64) {
        if self.settings != authority.checksum(challenge) {
            *self = OrderRecord {
                pem: self.pem.take(),
                issuer: std::mem::take(&mut self.issuer),
                renewal: std::mem::take(&mut self.renewal),
                settings: authority.checksum(challenge),
                ..OrderRecord::default()
            };
        }

        if self.is_resumable() {
            self.leaders += 1;
            return;
        }

        let delay = exponential_delay(FIRST_RETRY_DELAY, RETRY_FACTOR, MAX_RETRY_DELAY, self.attempts);
        self.next_at = now + delay.as_secs();
        self.attempts = self.attempts.saturating_add(1);
        self.began_at = now;
        self.leaders = 1;
        self.failure = None;
    }

    /// Records the result of the current attempt.
    pub fn end(&mut self, authority: &Authority, result: Result<Certificate, OrderFailure>, now: u64) {
        self.leaders = 0;
        self.dns_order_key = None;
        match result {
            Ok(certificate) => {
                // With a wrong clock, the new certificate may seem due at once. This delay prevents a loop.
                self.next_at = now + (certificate.lifetime() / 3).max(MIN_SECS_AFTER_SUCCESS);
                self.pem = Some(certificate.pem);
                self.issuer = authority.account();
                self.order = None;
                self.attempts = 0;

                self.renewal = RenewalSchedule::default();
                self.early_renewals = match std::mem::take(&mut self.is_renewed_early) {
                    true => self.early_renewals.saturating_add(1),
                    false => 0,
                };
            }
            Err(failure) => {
                if failure.is_final || self.attempts >= DISCARD_ORDER_AT_ATTEMPT {
                    self.order = None;
                }
                self.allowed_at = now + failure.pause.min(MAX_RETRY_AFTER_SECS);
                self.failure = Some(failure.why);
            }
        }
    }

    /// Returns the certificate that the current attempt should name as the one it replaces (RFC 9773 5).
    ///
    /// A CA accepts only a certificate that it has issued to the same account.
    pub fn replaced_certificate(&self, authority: &Authority, name: &str) -> Option<Certificate> {
        if self.issuer != authority.account() || self.attempts > MAX_ATTEMPTS_WITH_REPLACES {
            return None;
        }
        self.certificate(name)
            .filter(|certificate| certificate.renewal_id.is_some())
    }

    /// Whether it is time to ask the CA for renewal information about `certificate`, which is this record's.
    pub(crate) fn needs_renewal_info(&self, authority: &Authority, certificate: &Certificate, now: u64) -> bool {
        let is_being_replaced = self.issuer != authority.account() || self.attempts > 0;
        !is_being_replaced
            && certificate.renewal_id.is_some()
            && (self.renewal.check_at..certificate.expires_at).contains(&now)
    }

    /// Records the CA's answer about `certificate`. `random` is any random number.
    pub fn follow_renewal_info(&mut self, certificate: &Certificate, info: &RenewalInfo, now: u64, random: u64) {
        if self.pem.as_ref() != Some(&certificate.pem) {
            return;
        }
        self.renewal.update(certificate, info, now, random);

        // A revocation cannot wait for the end of the pause that follows a success. But a CA that wants each new
        // certificate renewed at once must not cause a loop, so the pause grows with each such renewal.
        if self.attempts == 0 && self.renewal.renew_at.is_some_and(|at| at < self.next_at) {
            let longest = Duration::from_secs(certificate.lifetime());
            let pause = exponential_delay(FIRST_RETRY_DELAY, RETRY_FACTOR, longest, self.early_renewals);
            self.next_at = self.next_at.min(self.began_at + pause.as_secs());
            self.is_renewed_early = true;
        }
    }

    /// Shortens the backoff as far as the CA's rate limits allow, at the user's request. Also brings the next check
    /// for renewal information forward.
    pub fn shorten_backoff(&mut self) {
        self.renewal.check_soon();
        let delay = match self.attempts {
            0 => return,
            1..=3 => FIRST_RETRY_DELAY,
            _ => SUSTAINABLE_RETRY_DELAY,
        };
        self.next_at = self.next_at.min(self.began_at + delay.as_secs());
    }

    /// Returns when the record can be deleted, if no route uses its name.
    pub fn obsolete_at(&self, name: &str) -> u64 {
        let expires_at = self.certificate(name).map_or(0, |certificate| certificate.expires_at);
        expires_at.max(self.next_at.max(self.allowed_at) + MAX_RETRY_DELAY.as_secs())
    }
}

#[cfg(test)]
mod tests;

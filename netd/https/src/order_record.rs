//! Records the attempts to get a certificate for one host name, and schedules the next one.
//!
//! The leader calls [`OrderRecord::begin`] and [`OrderRecord::end`] around each attempt, and replicates the
//! record to all managers. So a new leader resumes an interrupted attempt, and elections cannot exhaust the
//! CA's rate limits. Times are in seconds since 1970.

use std::time::Duration;

use model::{fields::ClusterFields, https::DEFAULT_DIRECTORY};
use netd_util::exponential_delay;
use serde::{Deserialize, Serialize};

use crate::Certificate;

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

/// The settings that choose the CA, and the account there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority {
    /// The URL of the CA's ACME directory.
    pub directory: String,
    pub email: String,
    /// The roots to trust for the connection to the CA, in PEM. `None` means the host's roots.
    pub roots: Option<String>,
    /// The thumbprint of the account's key.
    pub thumbprint: String,
}

impl Authority {
    /// Reads the cluster's settings. Returns `None` until the user accepts the CA's terms by setting `acme-email`.
    pub fn of(fields: &ClusterFields, thumbprint: &str) -> Option<Authority> {
        Some(Authority {
            email: fields.acme_email.clone()?,
            directory: fields.acme_directory.as_deref().unwrap_or(DEFAULT_DIRECTORY).to_owned(),
            roots: fields.acme_ca.clone(),
            thumbprint: thumbprint.to_owned(),
        })
    }

    fn account(&self) -> String {
        format!("{} {}", self.directory, self.thumbprint)
    }

    fn checksum(&self) -> [u8; 8] {
        let all = [&self.account(), &self.email, self.roots.as_deref().unwrap_or_default()].join("\n");
        let digest = ring::digest::digest(&ring::digest::SHA256, all.as_bytes());
        digest.as_ref().first_chunk().copied().unwrap_or_default()
    }
}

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

/// The state of one name's orders. The managers store it as JSON among their secrets, since it holds keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderRecord {
    /// The chain and its key.
    pub(crate) pem: Option<String>,
    /// The directory and the account that `pem` is from.
    issuer: String,
    pub order: Option<OpenOrder>,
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

    pub(crate) fn certificate(&self, name: &str) -> Option<Certificate> {
        Certificate::parse(self.pem.as_ref()?.as_bytes(), name).ok()
    }

    /// Whether an attempt has begun but not ended, and one more leader may take it over at once.
    fn is_resumable(&self) -> bool {
        (1..MAX_LEADERS).contains(&self.leaders)
    }

    /// Returns when the next attempt should begin. 0 means at once.
    pub(crate) fn due_at(&self, authority: &Authority, certificate: Option<&Certificate>) -> u64 {
        let needed_at = match certificate {
            Some(certificate) if self.issuer == authority.account() => certificate.renewal_at(),
            _ => 0,
        };

        let allowed_at = if self.settings != authority.checksum() {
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
    pub(crate) fn failure(&self, authority: &Authority) -> Option<&str> {
        let failure = self.failure.as_deref()?;
        if self.settings != authority.checksum() {
            return None;
        }
        Some(failure)
    }

    /// Starts an attempt, or takes over an interrupted one. Store the record before contacting the CA.
    pub fn begin(&mut self, authority: &Authority, now: u64) {
        if self.settings != authority.checksum() {
            *self = OrderRecord {
                pem: self.pem.take(),
                issuer: std::mem::take(&mut self.issuer),
                settings: authority.checksum(),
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
        match result {
            Ok(certificate) => {
                // With a wrong clock, the new certificate may seem due at once. This delay prevents a loop.
                self.next_at = now + (certificate.lifetime() / 3).max(MIN_SECS_AFTER_SUCCESS);
                self.pem = Some(certificate.pem);
                self.issuer = authority.account();
                self.order = None;
                self.attempts = 0;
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

    /// Shortens the backoff as far as the CA's rate limits allow, at the user's request.
    pub fn shorten_backoff(&mut self) {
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

//! What the managers remember of a name's orders, and when the next one is due. Times are in seconds since 1970.

use model::{fields::ClusterFields, https::DEFAULT_DIRECTORY};
use serde::{Deserialize, Serialize};

use crate::Certificate;

/// The pause after a first failure. It grows fourfold, so an hour has four attempts; Let's Encrypt allows five.
const FIRST_PAUSE: u64 = 60;
/// Let's Encrypt forgives a failure every 12 minutes.
const SUSTAINED_PAUSE: u64 = 15 * 60;
const LONGEST_PAUSE: u64 = 6 * 3600;
/// So many leaders in a row may take up one attempt without a pause.
const MAX_LEADERS: u32 = 4;

/// The settings that choose the CA, and the account there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority {
    pub directory: String,
    pub email: String,
    /// PEM; `None`: the host's.
    pub roots: Option<String>,
    /// Of the account's key.
    pub thumbprint: String,
}

impl Authority {
    /// `None` until the user has accepted the CA's terms, by setting `acme-email`.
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
    /// PEM.
    pub key: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderFailure {
    /// With its hint.
    pub why: String,
    /// Whether the order is lost, and not just out of reach.
    pub is_final: bool,
    /// The CA's `Retry-After`, in seconds.
    pub pause: u64,
}

/// Stored as JSON in a secret of the managers, since it holds keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderRecord {
    /// The chain and its key.
    pub(crate) pem: Option<String>,
    /// The directory and the account that `pem` is from.
    issuer: String,
    pub order: Option<OpenOrder>,
    /// Of the last attempt's [`Authority`].
    settings: [u8; 8],
    began_at: u64,
    /// Attempts since the last success.
    attempts: u32,
    /// The leaders that have worked on the last attempt; 0: it has ended.
    leaders: u32,
    /// netd's own pause ends then.
    next_at: u64,
    /// The pause that the CA has demanded ends then.
    allowed_at: u64,
    failure: Option<String>,
}

impl OrderRecord {
    /// The name follows.
    pub const SECRET: &str = "https.name.";

    pub fn decode(json: &[u8]) -> OrderRecord {
        serde_json::from_slice(json).unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(crate) fn certificate(&self, name: &str) -> Option<Certificate> {
        Certificate::parse(self.pem.as_ref()?.as_bytes(), name).ok()
    }

    /// New settings may have mended the cause of a failure, so they end the pause.
    pub(crate) fn due_at(&self, authority: &Authority, certificate: Option<&Certificate>) -> u64 {
        let needed_at = certificate
            .filter(|_| self.issuer == authority.account())
            .map_or(0, Certificate::renewal_at);
        let allowed_at = if self.settings != authority.checksum() {
            0
        } else if (1..MAX_LEADERS).contains(&self.leaders) {
            self.began_at
        } else {
            self.next_at.max(self.allowed_at)
        };
        needed_at.max(allowed_at)
    }

    /// Why the last attempt with these settings has failed.
    pub(crate) fn failure(&self, authority: &Authority) -> Option<&str> {
        self.failure
            .as_deref()
            .filter(|_| self.settings == authority.checksum())
    }

    /// The log must have the result before the CA hears of the attempt.
    pub fn begin(&mut self, authority: &Authority, now: u64) {
        if self.settings != authority.checksum() {
            *self = OrderRecord {
                pem: self.pem.take(),
                issuer: std::mem::take(&mut self.issuer),
                settings: authority.checksum(),
                ..OrderRecord::default()
            };
        }
        if (1..MAX_LEADERS).contains(&self.leaders) {
            self.leaders += 1;
            return;
        }
        let pause = FIRST_PAUSE.saturating_mul(4u64.saturating_pow(self.attempts));
        self.next_at = now + pause.min(LONGEST_PAUSE);
        self.attempts = self.attempts.saturating_add(1);
        (self.began_at, self.leaders, self.failure) = (now, 1, None);
    }

    pub fn end(&mut self, authority: &Authority, result: Result<Certificate, OrderFailure>, now: u64) {
        self.leaders = 0;
        match result {
            Ok(certificate) => {
                // With a wrong clock, the new certificate may seem due at once.
                self.next_at = now + (certificate.life() / 3).max(5);
                (self.pem, self.issuer) = (Some(certificate.pem), authority.account());
                (self.order, self.attempts) = (None, 0);
            }
            Err(failure) => {
                // An order that the CA never finishes must not block the name.
                self.order.take_if(|_| failure.is_final || self.attempts > 2);
                self.allowed_at = now + failure.pause.min(8 * 86_400);
                self.failure = Some(failure.why);
            }
        }
    }

    /// Shortens netd's pause after a failure to the least one, at the user's request.
    pub fn hurry(&mut self) {
        let pause = match self.attempts {
            0 => return,
            1..=3 => FIRST_PAUSE,
            _ => SUSTAINED_PAUSE,
        };
        self.next_at = self.next_at.min(self.began_at + pause);
    }

    /// When the record of a name without a route is of no more use.
    pub fn obsolete_at(&self, name: &str) -> u64 {
        let expires_at = self.certificate(name).map_or(0, |certificate| certificate.expires_at);
        expires_at.max(self.next_at.max(self.allowed_at) + LONGEST_PAUSE)
    }
}

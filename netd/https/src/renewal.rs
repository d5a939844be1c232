//! Decides when to renew a certificate by the CA's renewal information, and when to ask for it again (RFC 9773).
//!
//! The CA suggests a window. It moves that window forward if it must revoke the certificate. Times are in seconds
//! since 1970.
//!
//! The name's record holds the window, the moment chosen within it, and the time of the next request. So a new leader
//! neither draws again nor asks early. The moment is drawn again only when the window changes.

use serde::{Deserialize, Serialize};

use crate::Certificate;

/// The bounds for the CA's `Retry-After`, which RFC 9773 4.3.2 leaves to the client.
const MIN_CHECK_INTERVAL_SECS: u64 = 60;
const MAX_CHECK_INTERVAL_SECS: u64 = 86_400;
/// The interval after a failure, and if the CA names none (RFC 9773 4.3.3).
const DEFAULT_CHECK_INTERVAL_SECS: u64 = 6 * 3600;

/// The period in which the CA wants a certificate to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalWindow {
    pub start: u64,
    pub end: u64,
}

/// The result of asking the CA about one certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RenewalInfo {
    /// `None` if the CA offers no renewal information, or the request has failed.
    pub window: Option<RenewalWindow>,
    /// The CA's `Retry-After`, in seconds.
    pub retry_after: Option<u64>,
    /// The URL of a page on which the CA explains the window.
    pub explanation: Option<String>,
}

/// What netd has made of the CA's answers about the current certificate of a name.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RenewalSchedule {
    window: Option<RenewalWindow>,
    /// The moment that netd has chosen for `window`.
    pub(crate) renew_at: Option<u64>,
    checked_at: u64,
    /// When to ask the CA again. 0 means at once.
    pub(crate) check_at: u64,
}

impl RenewalSchedule {
    /// Records an answer. `random` is any random number; it spreads the renewals of all clients over the window.
    ///
    /// An answer without a valid window leaves the earlier choice in place.
    pub(crate) fn update(&mut self, certificate: &Certificate, info: &RenewalInfo, now: u64, random: u64) {
        let interval = info.retry_after.unwrap_or(DEFAULT_CHECK_INTERVAL_SECS);
        self.checked_at = now;
        self.check_at = now + interval.clamp(MIN_CHECK_INTERVAL_SECS, MAX_CHECK_INTERVAL_SECS);

        let Some(window) = info.window.filter(|window| window.start < window.end) else {
            return;
        };
        // Drawing again at each check would favour the start of the window.
        if self.window == Some(window) {
            return;
        }

        let end = window.end.min(certificate.latest_renewal_at());
        let start = window.start.min(end);
        self.window = Some(window);
        self.renew_at = Some(start + random % (end - start + 1));
    }

    /// Brings the next check forward as far as is polite, at the user's request.
    pub(crate) fn check_soon(&mut self) {
        self.check_at = self.check_at.min(self.checked_at + MIN_CHECK_INTERVAL_SECS);
    }
}

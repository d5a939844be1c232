//! Decides when a node renews its certificate, and when it trades in a refused one. No IO and no clock.
//!
//! A *renewal* runs over the node's authenticated stream to a manager. If peers refuse the certificate, there
//! is no such stream. The node then needs a *trade-in*, in which it proves its identity with its key.
//!
//! Each cycle starts with [`RenewalEvent::Check`]. It runs a trade-in if one is due, and ends with a renewal or a wait.

#[cfg(test)]
mod tests;

use std::{
    ops::Range,
    time::{Duration, Instant, SystemTime},
};

use model::intent::Role;
use rand::{prelude::*, rngs::StdRng};

/// A certificate is renewed at a random point in this part of its life, so that nodes do not all renew together.
const RENEWAL_WINDOW: Range<f64> = 0.5..0.8;
/// Pause after the first failed renewal. It doubles with each further one.
const RENEW_PAUSE_MIN: Duration = Duration::from_millis(250);
const RENEW_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Near the expiry, a pause is at most the certificate's remaining life divided by this.
const RETRIES_BEFORE_EXPIRY: u32 = 8;
/// However near the expiry is, the pause may grow to this length.
const RENEW_PAUSE_NEAR_EXPIRY: Duration = Duration::from_secs(1);
/// Pause after the first trade-in. It doubles with each further one.
const TRADE_PAUSE_MIN: Duration = Duration::from_secs(2);
/// Longest pause between trade-ins. The backoff also resets once no trade-in was needed for this long.
const TRADE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Bounds how long a step of the wall clock goes unnoticed.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The clocks and the certificate in use at the moment of an event.
pub(super) struct RenewalNow {
    pub(super) time: Instant,
    pub(super) wall: SystemTime,
    /// The certificate's period of validity.
    pub(super) life: Range<SystemTime>,
    pub(super) role: Role,
    pub(super) issuer: String,
    /// A running manager can certify itself from its own log.
    pub(super) runs_manager: bool,
}

/// The certificate that the managers prescribe. A field is `None` if this node does not know it, or if its
/// copy of the cluster state may be older than the certificate.
#[derive(Default)]
pub(super) struct WantedCertificate {
    pub(super) role: Option<Role>,
    pub(super) issuer: Option<String>,
}

pub(super) enum RenewalEvent {
    /// Starts a cycle.
    Check(WantedCertificate),
    /// A peer refused the certificate during a wait.
    Refused,
    /// The node got a certificate by presenting a join token.
    Rejoined,
    TradedIn,
    TradeInFailed(String),
    Renewed,
    RenewalFailed(String),
    /// A peer refused the certificate during a renewal, which was cancelled.
    RenewalRefused,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RenewalAction {
    TradeIn,
    /// Carries the reason, for the log.
    Renew(&'static str),
    ReportProblem(String),
    /// Waits at most this long for a refusal or a changed input.
    Wait(Duration),
}

pub(super) struct RenewalMachine {
    rng: StdRng,
    wanted: WantedCertificate,
    renew_at: SystemTime,
    /// The reason for the last renewal that was started.
    reason: &'static str,
    renewals: RetryTimer,
    trade_ins: RetryTimer,
    needs_trade_in: bool,
    /// Why the last trade-in failed. It explains more than a renewal's timeout, so the status keeps it.
    rejection: Option<String>,
}

impl RenewalMachine {
    pub(super) fn new(now: &RenewalNow, seed: u64) -> RenewalMachine {
        let mut rng = StdRng::seed_from_u64(seed);
        RenewalMachine {
            renew_at: renewal_time(&now.life, &mut rng),
            rng,
            wanted: WantedCertificate::default(),
            reason: "",
            renewals: RetryTimer::default(),
            trade_ins: RetryTimer::default(),
            needs_trade_in: false,
            rejection: None,
        }
    }

    /// Returns the actions to perform. The caller reports the result of each request as the next event.
    pub(super) fn handle(&mut self, now: &RenewalNow, event: RenewalEvent) -> Vec<RenewalAction> {
        let mut actions = Vec::new();
        match event {
            RenewalEvent::Check(wanted) => {
                self.wanted = wanted;
                if self.trade_in_due(now) {
                    actions.push(self.start_trade_in(now));
                } else {
                    actions.push(self.renew_or_wait(now));
                }
            }
            RenewalEvent::Refused => self.needs_trade_in = true,
            RenewalEvent::Rejoined => {
                self.reschedule(now);
                self.trade_ins = RetryTimer::default();
                self.needs_trade_in = false;
            }
            RenewalEvent::TradedIn => {
                self.reschedule(now);
                // Peers may refuse again: the disk was full, or a manager that lags has signed with a retired root.
                self.trade_ins.back_off(now.time, TRADE_PAUSE_MIN, TRADE_PAUSE_MAX);
                actions.push(self.renew_or_wait(now));
            }
            RenewalEvent::TradeInFailed(error) => {
                // Only a new certificate clears the problem, and no further refusal may come to ask for one.
                self.needs_trade_in = true;
                self.trade_ins.back_off(now.time, TRADE_PAUSE_MIN, TRADE_PAUSE_MAX);
                let problem = format!("managers do not accept this node: {error}");
                self.rejection = Some(problem.clone());
                actions.extend([RenewalAction::ReportProblem(problem), self.renew_or_wait(now)]);
            }
            RenewalEvent::Renewed => {
                self.reschedule(now);
                // Any refusal so far was of the former certificate.
                self.needs_trade_in = false;
                // A manager with an outdated log may have issued the old role, or signed with the old CA. Asking
                // again at once would get the same answer.
                if self.reason_to_renew(now).is_some() {
                    self.renewals.back_off(now.time, RENEW_PAUSE_MIN, RENEW_PAUSE_MAX);
                }
            }
            RenewalEvent::RenewalFailed(error) => actions.push(self.renewal_failed(now, &error)),
            RenewalEvent::RenewalRefused => {
                self.needs_trade_in = true;
                actions.push(self.renewal_failed(now, "managers do not accept the current certificate"));
            }
        }
        actions
    }

    fn start_trade_in(&mut self, now: &RenewalNow) -> RenewalAction {
        self.needs_trade_in = false;
        let is_backoff_stale = self.trade_ins.at.is_some_and(|at| at + TRADE_PAUSE_MAX < now.time);
        if is_backoff_stale {
            self.trade_ins = RetryTimer::default();
        }
        RenewalAction::TradeIn
    }

    /// Starts a renewal if one is due and no trade-in is. Otherwise waits for the earlier of the two.
    fn renew_or_wait(&mut self, now: &RenewalNow) -> RenewalAction {
        // Renewal needs a stream to a manager, which an expired certificate cannot open.
        let has_expired = now.life.end <= now.wall;
        if has_expired && !now.runs_manager {
            self.needs_trade_in = true;
        }

        let mut wait = match self.reason_to_renew(now) {
            Some(reason) if self.renewals.remaining(now.time).is_zero() && !self.trade_in_due(now) => {
                self.reason = reason;
                return RenewalAction::Renew(reason);
            }
            Some(_) => self.renewals.remaining(now.time),
            None => self.renew_at.duration_since(now.wall).unwrap_or_default(),
        };

        if self.needs_trade_in {
            wait = wait.min(self.trade_ins.remaining(now.time));
        }
        RenewalAction::Wait(wait.min(WAIT_MAX))
    }

    fn reason_to_renew(&self, now: &RenewalNow) -> Option<&'static str> {
        if self.wanted.role.is_some_and(|role| role != now.role) {
            Some("the role has changed")
        } else if self.wanted.issuer.as_ref().is_some_and(|issuer| *issuer != now.issuer) {
            Some("the CA has changed")
        } else if self.renew_at <= now.wall {
            Some("renewal was due")
        } else {
            None
        }
    }

    fn trade_in_due(&self, now: &RenewalNow) -> bool {
        self.needs_trade_in && self.trade_ins.remaining(now.time).is_zero()
    }

    /// Plans the next renewal after the certificate was replaced.
    fn reschedule(&mut self, now: &RenewalNow) {
        self.renew_at = renewal_time(&now.life, &mut self.rng);
        self.renewals = RetryTimer::default();
        self.rejection = None;
    }

    fn renewal_failed(&mut self, now: &RenewalNow, error: &str) -> RenewalAction {
        // Retries get more frequent as the expiry nears.
        let remaining = now.life.end.duration_since(now.wall).unwrap_or(RENEW_PAUSE_MAX);
        let longest = (remaining / RETRIES_BEFORE_EXPIRY).clamp(RENEW_PAUSE_NEAR_EXPIRY, RENEW_PAUSE_MAX);
        self.renewals.back_off(now.time, RENEW_PAUSE_MIN, longest);

        let cause = self.rejection.as_deref().unwrap_or(error);
        RenewalAction::ReportProblem(format!("the certificate was not renewed ({}): {cause}", self.reason))
    }
}

fn renewal_time(life: &Range<SystemTime>, rng: &mut StdRng) -> SystemTime {
    let length = life.end.duration_since(life.start).unwrap_or_default();
    life.start + length.mul_f64(rng.random_range(RENEWAL_WINDOW))
}

/// An exponential backoff whose bounds may differ from one attempt to the next.
#[derive(Default)]
struct RetryTimer {
    pause: Duration,
    /// The earliest time for the next attempt. `None` allows one at once.
    at: Option<Instant>,
}

impl RetryTimer {
    fn remaining(&self, now: Instant) -> Duration {
        self.at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }

    fn back_off(&mut self, now: Instant, shortest: Duration, longest: Duration) {
        self.pause = (self.pause * 2).clamp(shortest, longest);
        self.at = Some(now + self.pause);
    }
}

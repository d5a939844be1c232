//! Judges the tunnel between this node and one peer whose netd answers.
//!
//! Each probe shows whether the tunnel delivers all packets, only small ones, or none. The established state changes
//! only after several probes in a row contradict it, so that a single lost packet withdraws no backends.

use std::time::Duration;

use model::{api::Evidence, verdict::Fault};

use super::evidence::{ProbeOutcome, TunnelDelivery, Vitals, describe_vitals, evidence_line};

/// A tunnel is broken once it has lost so many probes in a row, over at least [`MIN_LOSS_TIME`].
const MIN_LOSSES: u32 = 4;
const MIN_LOSS_TIME: Duration = Duration::from_millis(3500);
/// The same for refused probes. Gossip finds a stopped netd much sooner, and that ends the count.
const MIN_REFUSAL_TIME: Duration = Duration::from_secs(15);
/// The number of better probes in a row after which the tunnel counts as recovered.
const MIN_RECOVERIES: u32 = 2;

/// Consecutive results that are all better, or all worse, than the established state.
#[derive(Debug)]
struct Streak {
    since: Duration,
    count: u32,
    /// The result nearest to the established state, which is all that the streak proves.
    delivery: TunnelDelivery,
}

/// What the probes of one peer have shown.
#[derive(Debug, Default)]
pub(super) struct Pair {
    /// The last answer, and its time.
    pub(super) vitals: Option<(Duration, Vitals)>,
    /// The established state of the direction from the peer to this node.
    pub(super) inbound: TunnelDelivery,
    /// The state of the other direction, as the peer reports it.
    outbound: TunnelDelivery,
    streak: Option<Streak>,
    tested_at: Option<Duration>,
}

impl Pair {
    /// Records the outcome of a probe. `extra_wait` allows for a distant peer or an overloaded local node.
    pub(super) fn handle(&mut self, now: Duration, extra_wait: Duration, outcome: ProbeOutcome) {
        match outcome {
            ProbeOutcome::Answered {
                vitals,
                inbound,
                outbound,
            } => {
                self.vitals = Some((now, vitals));
                self.outbound = outbound;
                match inbound {
                    Some(result) => self.record_result(now, MIN_LOSS_TIME + extra_wait, result),
                    None => self.forget_tunnel(),
                }
            }
            ProbeOutcome::Lost => self.record_result(now, MIN_LOSS_TIME + extra_wait, TunnelDelivery::Nothing),
            ProbeOutcome::Refused => self.record_result(now, MIN_REFUSAL_TIME + extra_wait, TunnelDelivery::Nothing),
            ProbeOutcome::Inconclusive => self.reset_streak(),
        }
    }

    /// Adds a result to the streak. A change for the worse must also have lasted for `min_time`.
    fn record_result(&mut self, now: Duration, min_time: Duration, result: TunnelDelivery) {
        self.tested_at = Some(now);
        // Greater means worse.
        let direction = result.cmp(&self.inbound);
        self.streak
            .take_if(|streak| streak.delivery.cmp(&self.inbound) != direction);
        if direction.is_eq() {
            return;
        }

        let streak = self.streak.get_or_insert(Streak {
            since: now,
            count: 0,
            delivery: result,
        });
        streak.count += 1;
        let is_proven = if direction.is_gt() {
            streak.delivery = streak.delivery.min(result);
            streak.count >= MIN_LOSSES && now >= streak.since + min_time
        } else {
            streak.delivery = streak.delivery.max(result);
            streak.count >= MIN_RECOVERIES
        };

        if is_proven {
            self.inbound = streak.delivery;
            self.streak = None;
        }
    }

    /// Discards the streak, because something other than the tunnel explains the recent losses.
    pub(super) fn reset_streak(&mut self) {
        self.streak = None;
    }

    pub(super) fn forget_tunnel(&mut self) {
        *self = Pair {
            vitals: self.vitals.take(),
            ..Pair::default()
        };
    }

    /// Returns the fault of the tunnel's worse direction, if any.
    pub(super) fn fault(&self) -> Option<Fault> {
        match self.inbound.max(self.outbound) {
            TunnelDelivery::All => None,
            TunnelDelivery::Small => Some(Fault::Narrow),
            TunnelDelivery::Nothing => Some(Fault::Cut),
        }
    }

    /// Whether the next probes may change the result.
    pub(super) fn is_unsettled(&self) -> bool {
        self.streak.is_some()
    }

    /// Whether the peer has or reports a problem, and so needs extra probes to notice its end.
    pub(super) fn is_troubled(&self) -> bool {
        let has_news = |vitals: &Vitals| vitals.conditions != 0 || !vitals.vouches_for.is_empty();
        self.fault().is_some() || self.vitals.as_ref().is_some_and(|(_, vitals)| has_news(vitals))
    }

    /// Describes the peer's vitals and the tunnel for users.
    pub(super) fn describe(&self, now: Duration) -> Vec<Evidence> {
        let mut lines = Vec::from_iter(
            self.vitals
                .iter()
                .flat_map(|(at, vitals)| describe_vitals(vitals, now - *at)),
        );
        let observed = match (self.inbound, self.outbound, &self.streak) {
            (TunnelDelivery::Nothing, ..) => "no packet arrives from there".to_owned(),
            (_, TunnelDelivery::Nothing, _) => "no packet arrives there".to_owned(),
            (TunnelDelivery::Small, ..) => "only small packets arrive from there".to_owned(),
            (_, TunnelDelivery::Small, _) => "only small packets arrive there".to_owned(),
            (.., Some(streak)) => format!("probes lost in a row: {}", streak.count),
            _ => "carries small and full packets".to_owned(),
        };
        lines.extend(self.tested_at.map(|at| evidence_line("tunnel", observed, now - at)));
        lines
    }
}

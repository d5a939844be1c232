//! The probes of one peer whose netd answers.

use std::time::Duration;

use model::{api::Evidence, verdict::Fault};

use super::evidence::{Carriage, ProbeOutcome, Vitals, describe_vitals, line};

/// A tunnel is broken once it has lost so many probes in a row, over at least [`LOSING`].
const LOSSES: u32 = 4;
const LOSING: Duration = Duration::from_millis(3500);
/// The same for refused probes. Gossip finds a stopped netd much sooner, and that ends the count.
const REFUSING: Duration = Duration::from_secs(15);
/// So many better probes in a row mend it.
const RECOVERIES: u32 = 2;

/// Consecutive results that contradict the standing one in the same direction.
#[derive(Debug)]
struct Streak {
    since: Duration,
    count: u32,
    /// The one nearest to the standing result.
    carriage: Carriage,
}

#[derive(Debug, Default)]
pub(super) struct Pair {
    /// The last answer, and its time.
    pub(super) vitals: Option<(Duration, Vitals)>,
    pub(super) inbound: Carriage,
    outbound: Carriage,
    streak: Option<Streak>,
    tested_at: Option<Duration>,
}

impl Pair {
    /// `patience` allows for the peer's distance and for this node's lateness.
    pub(super) fn handle(&mut self, now: Duration, patience: Duration, outcome: ProbeOutcome) {
        match outcome {
            ProbeOutcome::Answered {
                vitals,
                inbound,
                outbound,
            } => {
                self.vitals = Some((now, vitals));
                self.outbound = outbound;
                match inbound {
                    Some(seen) => self.count(now, LOSING + patience, seen),
                    None => self.forget_tunnel(),
                }
            }
            ProbeOutcome::Lost => self.count(now, LOSING + patience, Carriage::Nothing),
            ProbeOutcome::Refused => self.count(now, REFUSING + patience, Carriage::Nothing),
            ProbeOutcome::Inconclusive => self.interrupt(),
        }
    }

    fn count(&mut self, now: Duration, needed: Duration, seen: Carriage) {
        self.tested_at = Some(now);
        let direction = seen.cmp(&self.inbound);
        self.streak
            .take_if(|streak| streak.carriage.cmp(&self.inbound) != direction);
        if direction.is_eq() {
            return;
        }
        let streak = self.streak.get_or_insert(Streak {
            since: now,
            count: 0,
            carriage: seen,
        });
        streak.count += 1;
        let is_proven = if direction.is_gt() {
            streak.carriage = streak.carriage.min(seen);
            streak.count >= LOSSES && now >= streak.since + needed
        } else {
            streak.carriage = streak.carriage.max(seen);
            streak.count >= RECOVERIES
        };
        if is_proven {
            self.inbound = streak.carriage;
            self.streak = None;
        }
    }

    /// Something else than the tunnel explains the recent losses.
    pub(super) fn interrupt(&mut self) {
        self.streak = None;
    }

    pub(super) fn forget_tunnel(&mut self) {
        *self = Pair {
            vitals: self.vitals.take(),
            ..Pair::default()
        };
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        match self.inbound.max(self.outbound) {
            Carriage::All => None,
            Carriage::Small => Some(Fault::Narrow),
            Carriage::Nothing => Some(Fault::Cut),
        }
    }

    /// Whether the next probes may change the result.
    pub(super) fn is_unsettled(&self) -> bool {
        self.streak.is_some()
    }

    /// Whether the peer needs probes outside its turn, to notice the end of a trouble.
    pub(super) fn is_troubled(&self) -> bool {
        let has_news = |vitals: &Vitals| vitals.conditions != 0 || !vitals.vouches_for.is_empty();
        self.fault().is_some() || self.vitals.as_ref().is_some_and(|(_, vitals)| has_news(vitals))
    }

    pub(super) fn describe(&self, now: Duration) -> Vec<Evidence> {
        let mut lines = Vec::from_iter(
            self.vitals
                .iter()
                .flat_map(|(at, vitals)| describe_vitals(vitals, now - *at)),
        );
        let observed = match (self.inbound, self.outbound, &self.streak) {
            (Carriage::Nothing, ..) => "no packet arrives from there".to_owned(),
            (_, Carriage::Nothing, _) => "no packet arrives there".to_owned(),
            (Carriage::Small, ..) => "only small packets arrive from there".to_owned(),
            (_, Carriage::Small, _) => "only small packets arrive there".to_owned(),
            (.., Some(streak)) => format!("probes lost in a row: {}", streak.count),
            _ => "carries small and full packets".to_owned(),
        };
        lines.extend(self.tested_at.map(|at| line("tunnel", observed, now - at)));
        lines
    }
}

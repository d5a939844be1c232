//! Applies a service's restart policy: decides whether, and when, a task that has ended starts again.
//!
//! The delay doubles while the task keeps exiting early. Restarts are counted within the policy's time window.

use std::{collections::VecDeque, time::Duration};

use model::spec::{Condition, Restart};

/// Cap of the backoff, unless the service's delay is longer.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(30);
/// Running this long resets the backoff.
pub(super) const STABLE_RUN_TIME: Duration = Duration::from_secs(10);
/// Base of the backoff if the service sets no delay.
const MIN_DELAY: Duration = Duration::from_millis(100);
/// So many early exits in a row are no accident.
const EXITS_OF_CRASH_LOOP: u32 = 4;
/// After so many failed starts in a row, another node may try the task.
const FAILED_STARTS_TO_MOVE: u32 = 3;
/// Bounds the entries of the restart history.
const MAX_HISTORY: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartDecision {
    /// Restart after this delay.
    RestartAfter(Duration),
    /// The restart condition says not to restart.
    NoRestart,
    /// The restarts on this node are used up.
    Exhausted,
}

/// A task's restart history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RestartPolicy {
    /// Consecutive early exits.
    early_exits: u32,
    /// Consecutive early exits that were failures.
    failed_starts: u32,
    /// The times of restarts, each with a count. Beyond `MAX_HISTORY`, the oldest entry is merged into the next.
    restarts: VecDeque<(Duration, u32)>,
}

impl RestartPolicy {
    /// Restores the history from a previous run. Its restarts count as having happened now.
    pub(super) fn restore(now: Duration, recent: u32) -> RestartPolicy {
        RestartPolicy {
            early_exits: 0,
            failed_starts: 0,
            restarts: VecDeque::from([(now, recent)]),
        }
    }

    /// The number of restarts that count towards the limit.
    pub(super) fn recent_restarts(&self) -> u32 {
        self.restarts
            .iter()
            .fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// Whether the task has exited again and again, without running stably in between.
    pub(super) fn is_in_crash_loop(&self) -> bool {
        self.early_exits >= EXITS_OF_CRASH_LOOP
    }

    /// Notes that the task has passed its health check, so this node can run it.
    pub(super) fn record_good_start(&mut self) {
        self.failed_starts = 0;
    }

    pub(super) fn keeps_failing_at_start(&self) -> bool {
        self.failed_starts >= FAILED_STARTS_TO_MOVE
    }

    /// Decides what follows an exit after running for `ran`. `succeeded` means status 0.
    pub(super) fn decide_restart(
        &mut self,
        rules: &Restart,
        now: Duration,
        ran: Duration,
        succeeded: bool,
    ) -> RestartDecision {
        let wants_restart = match rules.condition {
            Condition::Any => true,
            Condition::OnFailure => !succeeded,
            Condition::None => false,
        };
        if !wants_restart {
            return RestartDecision::NoRestart;
        }

        if rules.window_ms > 0 {
            let window = Duration::from_millis(rules.window_ms);
            while self.restarts.front().is_some_and(|(at, _)| *at + window <= now) {
                self.restarts.pop_front();
            }
        }
        if rules.max_attempts.is_some_and(|max| self.recent_restarts() >= max) {
            return RestartDecision::Exhausted;
        }

        if self.restarts.len() == MAX_HISTORY
            && let Some((_, oldest)) = self.restarts.pop_front()
            && let Some((_, next)) = self.restarts.front_mut()
        {
            *next = next.saturating_add(oldest);
        }
        self.restarts.push_back((now, 1));

        self.early_exits = match ran >= STABLE_RUN_TIME {
            true => 1,
            false => self.early_exits.saturating_add(1),
        };
        self.failed_starts = match succeeded || ran >= STABLE_RUN_TIME {
            true => 0,
            false => self.failed_starts.saturating_add(1),
        };
        RestartDecision::RestartAfter(backoff_delay(rules, self.early_exits))
    }
}

/// Cuts a delay that has doubled back to the service's own. Tasks that keep ending at once still get a short pause.
pub(super) fn without_backoff(rules: &Restart, doubled: Duration) -> Duration {
    doubled.min(Duration::from_millis(rules.delay_ms).max(MIN_DELAY))
}

/// The delay after `early_exits` consecutive early exits, counted from 1.
fn backoff_delay(rules: &Restart, early_exits: u32) -> Duration {
    let delay = Duration::from_millis(rules.delay_ms);
    if early_exits <= 1 {
        return delay;
    }
    let factor = 1u32.checked_shl(early_exits - 1).unwrap_or(u32::MAX);
    delay.max(MIN_DELAY).saturating_mul(factor).min(MAX_DELAY.max(delay))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(condition: Condition, delay_ms: u64, max: Option<u32>, window_ms: u64) -> Restart {
        Restart {
            condition,
            delay_ms,
            max_attempts: max,
            window_ms,
        }
    }

    fn s(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn conditions() {
        for (condition, well, again) in [
            (Condition::Any, true, true),
            (Condition::Any, false, true),
            (Condition::OnFailure, true, false),
            (Condition::OnFailure, false, true),
            (Condition::None, true, false),
            (Condition::None, false, false),
        ] {
            let next = RestartPolicy::default().decide_restart(&rules(condition, 100, None, 0), s(1), s(1), well);
            let want = if again {
                RestartDecision::RestartAfter(Duration::from_millis(100))
            } else {
                RestartDecision::NoRestart
            };
            assert_eq!(next, want, "{condition:?}, well: {well}");
        }
    }

    #[test]
    fn pauses_grow_while_it_ends_soon() {
        for (delay, want) in [
            (
                100,
                [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000],
            ),
            (0, [0, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 30_000, 30_000]),
            (
                60_000,
                [
                    60_000, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000, 60_000,
                ],
            ),
        ] {
            let (mut p, rules) = (RestartPolicy::default(), rules(Condition::Any, delay, None, 0));
            let got = want.map(|_| match p.decide_restart(&rules, s(1), s(0), true) {
                RestartDecision::RestartAfter(pause) => pause.as_millis(),
                other => panic!("{other:?}"),
            });
            assert_eq!(got, want);
            // A long run resets the delay, and no number of exits overflows it.
            let first = RestartDecision::RestartAfter(Duration::from_millis(delay));
            assert_eq!(p.decide_restart(&rules, s(99), STABLE_RUN_TIME, false), first);
            (0..3000).for_each(|_| {
                p.decide_restart(&rules, s(99), s(0), false);
            });
        }
    }

    #[test]
    fn a_constant_delay_and_thousands_of_attempts() {
        for (delay, first, later) in [(0, 0, 100), (500, 500, 500)] {
            let (mut p, rules) = (RestartPolicy::default(), rules(Condition::Any, delay, Some(2_500), 0));
            let pauses = (0..3_000).map_while(|at| match p.decide_restart(&rules, s(at), s(0), false) {
                RestartDecision::RestartAfter(pause) => Some(without_backoff(&rules, pause).as_millis()),
                _ => None,
            });
            assert!(pauses.eq([first].into_iter().chain([later; 2_499])));
        }
    }

    #[test]
    fn attempts_are_used_up_within_a_window() {
        let (mut p, forever) = (RestartPolicy::default(), rules(Condition::Any, 0, Some(2), 0));
        let ends = [1, 2, 999].map(|at| p.decide_restart(&forever, s(at), s(1), false));
        assert_eq!(ends[2], RestartDecision::Exhausted, "{ends:?}");
        assert!(matches!(ends[1], RestartDecision::RestartAfter(_)));
        let (mut p, window) = (RestartPolicy::default(), rules(Condition::Any, 0, Some(2), 10_000));
        let ends = [1, 2, 10, 11, 12, 13].map(|at| p.decide_restart(&window, s(at), s(1), false));
        let used: Vec<bool> = ends.iter().map(|e| *e == RestartDecision::Exhausted).collect();
        assert_eq!(used, [false, false, true, false, false, true]);
        let mut p = RestartPolicy::restore(s(5), 2);
        assert_eq!(p.decide_restart(&window, s(6), s(1), false), RestartDecision::Exhausted);
    }
}

//! Schedules a running task's health probes and evaluates their results.
//!
//! A new task is probed at short, growing intervals, so that it gets traffic as soon as it is ready. Failures
//! count at most once per configured interval, so these extra probes do not use up its retries.

use std::time::Duration;

use model::reasons::task_messages;
use netd_util::Backoff;

use super::CheckRules;

/// Delay of the first probe, and the base of the backoff until the first success.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(50);
/// Longest pause in the start period unless the rules set one. Docker's default.
const START_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CheckResult {
    /// Ready for new connections. Holds the error if the last probe failed nonetheless.
    Healthy(Option<String>),
    /// Not ready yet, with the last probe's error.
    NotYet(String),
    /// Must be replaced, with the last probe's error.
    Unhealthy(String),
}

/// The check of one running task.
#[derive(Debug, Clone)]
pub(super) struct Checks {
    rules: CheckRules,
    /// The end of the start period.
    starting_until: Duration,
    /// When the next probe is due; `None` while one is in flight.
    due: Option<Duration>,
    /// The number of the current probe. Results with other numbers are stale.
    number: u32,
    /// The delays between probes while none has succeeded.
    backoff: Backoff,
    /// Failures before this time do not count.
    counts_from: Duration,
    failures: u32,
    healthy: bool,
}

impl Checks {
    /// Checks for a task started at `now`. `healthy` carries over the result from a previous netd-run.
    pub(super) fn new(rules: impl Into<CheckRules>, now: Duration, healthy: bool) -> Checks {
        let rules = rules.into();
        let interval = Duration::from_millis(rules.health.interval_ms);
        let start_period = Duration::from_millis(rules.health.start_period_ms);
        let is_in_start_period = !healthy && !start_period.is_zero();
        let first_delay = if is_in_start_period && rules.start_interval_ms > 0 {
            Duration::from_millis(rules.start_interval_ms)
        } else {
            FIRST_PROBE_DELAY
        };

        Checks {
            rules,
            starting_until: now + start_period,
            due: Some(now + first_delay),
            number: 0,
            backoff: Backoff::new(FIRST_PROBE_DELAY, interval),
            // The start period ends with the first success.
            counts_from: now + if healthy { interval } else { start_period.max(interval) },
            failures: 0,
            healthy,
        }
    }

    /// New checks that run alongside `other`, with distinct probe numbers.
    pub(super) fn alongside(other: Option<&Checks>, rules: CheckRules, now: Duration) -> Checks {
        // A result names its probe only by number. So these checks count in the half of the number space that
        // `other` does not use.
        const TOP_BIT: u32 = 1 << 31;
        Checks {
            number: other.map_or(TOP_BIT, |other| !other.number & TOP_BIT),
            ..Checks::new(rules, now, false)
        }
    }

    pub(super) fn rules(&self) -> &CheckRules {
        &self.rules
    }

    pub(super) fn failures(&self) -> u32 {
        self.failures
    }

    /// Drops a probe's result, and schedules the next probe.
    pub(super) fn discard(&mut self, now: Duration, number: u32) {
        if self.due.is_none() && number == self.number {
            self.due = Some(now + Duration::from_millis(self.rules.health.interval_ms));
        }
    }

    /// When the next probe is due.
    pub(super) fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Starts a probe and returns its number.
    pub(super) fn start_probe(&mut self) -> u32 {
        self.due = None;
        self.number = self.number.wrapping_add(1);
        self.number
    }

    /// Evaluates a probe's result. Returns `None` if it is stale.
    pub(super) fn record_result(
        &mut self,
        now: Duration,
        number: u32,
        answer: Result<(), String>,
    ) -> Option<CheckResult> {
        if self.due.is_some() || number != self.number {
            return None;
        }

        let interval = Duration::from_millis(self.rules.health.interval_ms);
        let Err(why) = answer else {
            self.healthy = true;
            self.failures = 0;
            self.counts_from = now;
            self.due = Some(now + interval);
            return Some(CheckResult::Healthy(None));
        };

        if now >= self.counts_from {
            self.failures += 1;
            self.counts_from = now + interval;
        }

        self.due = Some(now + self.next_delay_after_failure(now));

        if self.failures >= self.rules.health.retries {
            return Some(CheckResult::Unhealthy(why));
        }
        let why = task_messages::describe_undecided_check(self.failures, self.rules.health.retries, &why);
        Some(match self.healthy {
            true => CheckResult::Healthy(Some(why)),
            false => CheckResult::NotYet(why),
        })
    }

    /// Advances the backoff, and returns the time until the next probe. Only a task that has never been healthy is
    /// probed outside the normal interval.
    fn next_delay_after_failure(&mut self, now: Duration) -> Duration {
        let backoff_delay = self.backoff.next_delay();
        if self.healthy {
            return Duration::from_millis(self.rules.health.interval_ms);
        }
        if now >= self.starting_until {
            return backoff_delay;
        }
        match self.rules.start_interval_ms {
            0 => backoff_delay.min(START_INTERVAL),
            ms => Duration::from_millis(ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use model::spec::{Health, Probe};

    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn rules(interval_ms: u64, retries: u32, start_period_ms: u64) -> Health {
        Health {
            probe: Probe::Tcp { port: 80 },
            interval_ms,
            timeout_ms: 100,
            retries,
            start_period_ms,
        }
    }

    /// Answers each probe with `well(now)` until `end`, and returns the results.
    fn run(c: &mut Checks, end: u64, well: impl Fn(u64) -> bool) -> Vec<(u64, &'static str)> {
        let mut out = Vec::new();
        while let Some(due) = c.due().filter(|d| *d < ms(end)) {
            let number = c.start_probe();
            assert_eq!(c.due(), None, "one at a time");
            let at = u64::try_from(due.as_millis()).unwrap();
            let answer = if well(at) { Ok(()) } else { Err("refused".into()) };
            let word = match c.record_result(due, number, answer).unwrap() {
                CheckResult::Healthy(None) => "well",
                CheckResult::Healthy(Some(_)) => "doubtful",
                CheckResult::NotYet(_) => "not yet",
                CheckResult::Unhealthy(_) => "unhealthy",
            };
            out.push((at, word));
            if word == "unhealthy" {
                break;
            }
        }
        out
    }

    #[test]
    fn the_first_success_is_not_waited_for_a_whole_interval() {
        let mut c = Checks::new(rules(5000, 3, 0), ms(0), false);
        assert_eq!(
            run(&mut c, 6000, |at| at >= 200),
            [(50, "not yet"), (100, "not yet"), (200, "well"), (5200, "well")]
        );
    }

    #[test]
    fn failures_that_count_lie_an_interval_apart() {
        let mut c = Checks::new(rules(1000, 3, 0), ms(0), false);
        let seen = run(&mut c, 60_000, |_| false);
        let (end, word) = *seen.last().unwrap();
        assert_eq!(word, "unhealthy");
        assert!((3000..5000).contains(&end), "{seen:?}");
        // Failures in the start period do not count.
        let mut c = Checks::new(rules(1000, 1, 10_000), ms(0), false);
        let seen = run(&mut c, 60_000, |_| false);
        let (end, _) = *seen.last().unwrap();
        assert!((10_000..11_100).contains(&end), "{seen:?}");
    }

    #[test]
    fn a_healthy_one_is_given_up_after_failures_in_a_row() {
        let mut c = Checks::new(rules(1000, 2, 0), ms(0), true);
        let well = |at: u64| !matches!(at, 1000..2000 | 5000..);
        assert_eq!(
            run(&mut c, 60_000, well),
            [
                (50, "well"),
                (1050, "doubtful"),
                (2050, "well"),
                (3050, "well"),
                (4050, "well"),
                (5050, "doubtful"),
                (6050, "unhealthy")
            ]
        );
    }

    #[test]
    fn the_start_period_has_its_own_pace() {
        let times = |start_interval_ms, end| {
            let health = rules(60_000, 3, 30_000);
            let mut c = Checks::new(
                CheckRules {
                    health,
                    start_interval_ms,
                },
                ms(0),
                false,
            );
            Vec::from_iter(run(&mut c, end, |_| false).into_iter().map(|(at, _)| at))
        };
        assert_eq!(times(2000, 7000), [2000, 4000, 6000]);
        assert!(times(0, 20_000).ends_with(&[3200, 6400, 11_400, 16_400]));
    }

    #[test]
    fn late_answers_are_none() {
        let mut c = Checks::new(rules(1000, 1, 0), ms(0), false);
        assert_eq!(c.record_result(ms(10), 0, Err("x".into())), None, "nothing was asked");
        let first = c.start_probe();
        assert_eq!(c.record_result(ms(60), first.wrapping_sub(1), Ok(())), None);
        assert_eq!(c.record_result(ms(60), first, Ok(())), Some(CheckResult::Healthy(None)));
        assert_eq!(c.record_result(ms(70), first, Err("x".into())), None);
    }
}

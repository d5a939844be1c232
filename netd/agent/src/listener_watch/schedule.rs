//! Decides when the listening ports of one namespace are read. Times count from the start of the watch.

use std::time::Duration;

use model::Proto;

/// Time between two readings while an endpoint is starting.
const PACE_STARTING: Duration = Duration::from_millis(100);
/// The same otherwise. A closed port may get new connections for this long.
const PACE_STEADY: Duration = Duration::from_millis(500);
/// For this long after it has changed, an endpoint that is not listening counts as starting.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);
/// Interval of the readings that find what raises no event, such as a late `connect` of a UDP socket.
const RESYNC: Duration = Duration::from_secs(300);

/// The findings of one reading.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Findings {
    /// The kernel will report the next change.
    pub(super) armed: bool,
    pub(super) tcp_changed: bool,
    pub(super) has_sctp: bool,
    pub(super) lacks_listener: bool,
    /// The endpoint is not ready until it listens.
    pub(super) awaited: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    due: Duration,
    read_at: Duration,
    changed_at: Duration,
    lacks_listener: bool,
    armed: bool,
    /// Readings still to make for the last event. The first may be too early to see a close.
    owed: u8,
    /// A listener has changed without an event: its process is outside the cgroup of the hooks.
    missed_event: bool,
    uses_sctp: bool,
}

impl Schedule {
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    pub(super) fn handle_endpoint_change(&mut self, now: Duration) {
        (self.due, self.changed_at) = (now, now);
    }

    pub(super) fn handle_event(&mut self, now: Duration, proto: Proto) {
        self.owed = 2;
        self.missed_event &= proto != Proto::Tcp;
        self.uses_sctp |= proto == Proto::Sctp;
        // Reading at once would take the socket of each DNS query for a listener.
        let at_once = proto == Proto::Tcp && now >= self.read_at + self.pace(now);
        self.due = self.due.min(if at_once { now } else { next_tick(now, self.pace(now)) });
    }

    pub(super) fn handle_reading(&mut self, now: Duration, found: Findings) {
        self.missed_event |= found.tcp_changed && self.armed && self.owed == 0;
        self.uses_sctp |= found.has_sctp;
        self.owed = self.owed.saturating_sub(1);
        (self.read_at, self.armed, self.lacks_listener) = (now, found.armed, found.lacks_listener);
        let has_events = self.armed && !self.missed_event && !self.uses_sctp;
        let rests = has_events && self.owed == 0 && !(found.awaited && self.is_starting(now));
        self.due = if rests {
            now + RESYNC
        } else {
            next_tick(now, self.pace(now))
        };
    }

    fn is_starting(&self, now: Duration) -> bool {
        self.lacks_listener && now < self.changed_at + STARTUP_PERIOD
    }

    fn pace(&self, now: Duration) -> Duration {
        if self.is_starting(now) {
            PACE_STARTING
        } else {
            PACE_STEADY
        }
    }
}

/// All namespaces share the ticks, so that one wake-up serves them.
fn next_tick(now: Duration, pace: Duration) -> Duration {
    now + pace - Duration::from_nanos((now.as_nanos() % pace.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET: Findings = Findings {
        armed: true,
        tcp_changed: false,
        has_sctp: false,
        lacks_listener: false,
        awaited: false,
    };

    /// The milliseconds of the next three readings.
    fn readings(schedule: &mut Schedule, found: Findings) -> [u128; 3] {
        [(); 3].map(|()| {
            let now = schedule.due();
            schedule.handle_reading(now, found);
            now.as_millis()
        })
    }

    #[test]
    fn a_namespace_is_polled_only_where_events_may_not_come() {
        let silent = Findings {
            lacks_listener: true,
            ..QUIET
        };
        for (found, expected) in [
            (QUIET, [0, 300_000, 600_000]),
            (silent, [0, 300_000, 600_000]),
            (
                Findings {
                    awaited: true,
                    ..silent
                },
                [0, 100, 200],
            ),
            (Findings { armed: false, ..silent }, [0, 100, 200]),
            (Findings { armed: false, ..QUIET }, [0, 500, 1000]),
            (
                Findings {
                    has_sctp: true,
                    ..QUIET
                },
                [0, 500, 1000],
            ),
            (
                Findings {
                    tcp_changed: true,
                    ..QUIET
                },
                [0, 300_000, 300_500],
            ),
        ] {
            assert_eq!(readings(&mut Schedule::default(), found), expected, "{found:?}");
        }
    }

    #[test]
    fn an_event_is_read_twice_and_no_later_than_by_the_poll() {
        for (at, proto, expected) in [
            (7010, Proto::Tcp, [7010, 7500, 307_500]),
            (10, Proto::Tcp, [500, 1000, 301_000]),
            (7010, Proto::Udp, [7500, 8000, 308_000]),
            (7010, Proto::Sctp, [7500, 8000, 8500]),
        ] {
            let mut schedule = Schedule::default();
            schedule.handle_reading(Duration::ZERO, QUIET);
            schedule.handle_event(Duration::from_millis(at), proto);
            assert_eq!(readings(&mut schedule, QUIET), expected, "{proto} at {at}");
        }
    }
}

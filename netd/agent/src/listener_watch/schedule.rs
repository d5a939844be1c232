//! Decides when the listening ports of one namespace are read. Times count from the start of the watch.
//!
//! Where the kernel reports socket changes, a namespace is read after each event. Otherwise it is polled.

use std::time::Duration;

use model::Proto;

/// Time between two readings while an endpoint is starting.
const STARTING_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two readings after that. A closed port may get new connections for this long.
const STEADY_INTERVAL: Duration = Duration::from_millis(500);
/// For this long after it has changed, an endpoint that is not listening counts as starting.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);
/// Interval of the readings that find what raises no event, such as a late `connect` of a UDP socket.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The event of a close precedes its effect, so the first reading may be too early to see it.
const READINGS_PER_EVENT: u8 = 2;

/// The findings of one reading.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Findings {
    /// The kernel will report the next change.
    pub(super) armed: bool,
    /// The TCP listeners differ from those of the previous reading.
    pub(super) tcp_changed: bool,
    pub(super) has_sctp: bool,
    /// An endpoint listens nowhere, or not on all ports of its service.
    pub(super) lacks_listener: bool,
    /// The endpoint is not ready until it listens.
    pub(super) awaited: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    due: Duration,
    read_at: Duration,
    /// When an endpoint of the namespace last changed.
    changed_at: Duration,
    lacks_listener: bool,
    armed: bool,
    /// Readings still to make for the last event.
    pending_readings: u8,
    /// A listener has changed without an event: its process is outside the cgroup of the hooks.
    missed_event: bool,
    /// SCTP's `listen` raises no event, so a namespace that has used SCTP is polled for good.
    uses_sctp: bool,
}

impl Schedule {
    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Makes a reading due at once, and restarts the [`STARTUP_PERIOD`].
    pub(super) fn handle_endpoint_change(&mut self, now: Duration) {
        self.due = now;
        self.changed_at = now;
    }

    /// Brings the next reading forward, because the kernel has reported a change of a socket.
    pub(super) fn handle_event(&mut self, now: Duration, proto: Proto) {
        self.pending_readings = READINGS_PER_EVENT;
        match proto {
            Proto::Tcp => self.missed_event = false,
            Proto::Sctp => self.uses_sctp = true,
            _ => {}
        }

        // Only TCP is read at once. With UDP, the socket of each DNS query would be mistaken for a listener.
        let interval = self.interval(now);
        let read_at_once = proto == Proto::Tcp && now >= self.read_at + interval;
        let next_reading = if read_at_once { now } else { next_tick(now, interval) };
        self.due = self.due.min(next_reading);
    }

    /// Schedules the next reading: a late one if the kernel's events can be trusted, and otherwise the next poll.
    pub(super) fn handle_reading(&mut self, now: Duration, findings: Findings) {
        let kernel_reported_no_change = self.armed && self.pending_readings == 0;
        if findings.tcp_changed && kernel_reported_no_change {
            self.missed_event = true;
        }

        self.uses_sctp |= findings.has_sctp;
        self.pending_readings = self.pending_readings.saturating_sub(1);
        self.read_at = now;
        self.armed = findings.armed;
        self.lacks_listener = findings.lacks_listener;

        let events_are_reliable = self.armed && !self.missed_event && !self.uses_sctp;
        let awaits_first_listener = findings.awaited && self.is_starting(now);
        self.due = if events_are_reliable && self.pending_readings == 0 && !awaits_first_listener {
            now + RESYNC_INTERVAL
        } else {
            next_tick(now, self.interval(now))
        };
    }

    fn is_starting(&self, now: Duration) -> bool {
        self.lacks_listener && now < self.changed_at + STARTUP_PERIOD
    }

    fn interval(&self, now: Duration) -> Duration {
        if self.is_starting(now) {
            STARTING_INTERVAL
        } else {
            STEADY_INTERVAL
        }
    }
}

/// Returns the next multiple of `interval`. All namespaces share these ticks, so one wake-up serves them.
fn next_tick(now: Duration, interval: Duration) -> Duration {
    now + interval - Duration::from_nanos((now.as_nanos() % interval.as_nanos()) as u64)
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

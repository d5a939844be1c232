//! Spreads the periodic packets of several addresses over time. Switches that inspect ARP shut a port down above a
//! rate, often 15 packets a second.

use std::{net::IpAddr, time::Duration};

/// An address's place among the floating addresses of its family.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Turn {
    position: u32,
    others: u32,
}

impl Turn {
    pub(super) fn of(address: IpAddr, all: impl Iterator<Item = IpAddr>) -> Turn {
        let mut turn = Turn::default();
        for other in all.filter(|other| *other != address && other.is_ipv4() == address.is_ipv4()) {
            turn.others += 1;
            turn.position += u32::from(other < address);
        }
        turn
    }

    /// This address's next time, if the addresses take turns that are `gap` apart.
    pub(super) fn next_in_row(self, now: Duration, gap: Duration) -> Duration {
        self.next_within(now, gap * (self.others + 1))
    }

    /// This address's next time, if each address has one in every `period`.
    pub(super) fn next_within(self, now: Duration, period: Duration) -> Duration {
        if self.others == 0 {
            return now + period;
        }
        let offset = period * self.position / (self.others + 1);
        let since_last = (now + period - offset).as_nanos() % period.as_nanos();
        now + period - Duration::from_nanos(since_last as u64)
    }
}

//! Spreads the periodic packets of several addresses over time. Switches that inspect ARP shut a port down above a
//! rate, often 15 packets a second.

use std::{net::IpAddr, time::Duration};

/// An address's place among the floating addresses of its family.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Turn {
    /// The number of addresses that sort before this one.
    position: u32,
    /// The number of addresses apart from this one.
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

    /// Returns when this address may send next, if the addresses send in rotation, `gap` apart.
    pub(super) fn next_in_rotation(self, now: Duration, gap: Duration) -> Duration {
        self.next_within(now, gap * (self.others + 1))
    }

    /// Returns when this address may send next, if each address sends once in every `period`, evenly spread.
    pub(super) fn next_within(self, now: Duration, period: Duration) -> Duration {
        if self.others == 0 {
            return now + period;
        }

        let offset = period * self.position / (self.others + 1);
        let since_last = (now + period - offset).as_nanos() % period.as_nanos();
        now + period - Duration::from_nanos(since_last as u64)
    }
}

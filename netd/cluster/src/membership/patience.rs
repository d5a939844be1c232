//! Lengthens death's timers for a member that is far away, and while this node is itself late.
//!
//! On one site, and with time to run, every timer keeps its base value (docs/design/contracts.md, "Death").

use std::{collections::BTreeMap, time::Duration};

use foca::ProbeNumber;
use model::ids::NodeId;

/// The base timers allow for a round trip, or a late tick, of this length.
const HARMLESS: Duration = Duration::from_millis(50);
/// A later answer tells of a stall, not of the distance.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// One long stall, such as a suspension, says little about the next seconds.
const MAX_STALL: Duration = Duration::from_secs(2);
const MAX_LATENESS: Duration = Duration::from_secs(10);
/// Lateness shrinks by one second in so many. So it grows only on a node that loses more than that share of its time.
const RECOVERY: u32 = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(450);
const PONG_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits of one direct ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingLimits {
    /// Attempts to connect before the host counts as silent.
    pub tries: u32,
    pub connect: Duration,
    /// Applies once connected. The host is then alive, and only its daemon is in doubt.
    pub pong: Duration,
}

impl PingLimits {
    /// The time that distance and lateness add to the wait for a daemon.
    pub fn patience(self) -> Duration {
        self.pong.saturating_sub(PONG_TIMEOUT)
    }
}

/// What a timer adds to its base value, for one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Allowance {
    /// The part of the member's round trip beyond [`HARMLESS`].
    distance: Duration,
    /// The time that this node has recently lost.
    lateness: Duration,
}

impl Allowance {
    pub(super) fn direct_answer(self) -> Duration {
        self.distance * 5 / 4
    }

    /// An indirect probe follows the direct one, and takes two round trips.
    pub(super) fn probe(self) -> Duration {
        self.distance * 4 + self.lateness / 8
    }

    pub(super) fn suspicion(self) -> Duration {
        self.distance * 6 + self.lateness
    }

    pub fn ping(self) -> PingLimits {
        PingLimits {
            // Long paths lose packets, and a host without netd must pass this test every second.
            tries: if self.distance > HARMLESS { 4 } else { 2 },
            connect: CONNECT_TIMEOUT + self.distance + self.lateness / 4,
            pong: PONG_TIMEOUT + self.distance * 8 + self.lateness,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Patience {
    /// The unanswered probes. Their numbers wrap around, which bounds the map.
    sent: BTreeMap<ProbeNumber, (NodeId, Duration)>,
    round_trips: BTreeMap<NodeId, Duration>,
    /// The average over all members stands in for one that has not answered yet.
    usual_round_trip: Duration,
    lateness: Duration,
    now: Duration,
}

impl Patience {
    pub(super) fn advance(&mut self, now: Duration) {
        self.lateness = self.lateness.saturating_sub(now.saturating_sub(self.now) / RECOVERY);
        self.now = now;
    }

    pub(super) fn was_late(&mut self, by: Duration) {
        self.lateness = (self.lateness + by.saturating_sub(HARMLESS).min(MAX_STALL)).min(MAX_LATENESS);
    }

    pub(super) fn probed(&mut self, node: NodeId, number: ProbeNumber) {
        self.sent.insert(number, (node, self.now));
    }

    pub(super) fn answered(&mut self, node: NodeId, number: ProbeNumber) {
        let Some((_, at)) = self.sent.remove(&number).filter(|(to, _)| *to == node) else {
            return;
        };
        let sample = self.now.saturating_sub(at).min(MAX_ROUND_TRIP);
        self.usual_round_trip = (self.usual_round_trip * 7 + sample) / 8;
        let known = self.round_trips.entry(node).or_insert(sample);
        // The lower value weighs more, so that one slow answer is soon forgotten.
        *known = (sample.min(*known) * 3 + sample.max(*known)) / 4;
    }

    pub(super) fn forget(&mut self, removed: impl Fn(NodeId) -> bool) {
        self.round_trips.retain(|node, _| !removed(*node));
    }

    pub(super) fn allowance(&self, node: NodeId) -> Allowance {
        let round_trip = self.round_trips.get(&node).unwrap_or(&self.usual_round_trip);
        Allowance {
            distance: round_trip.saturating_sub(HARMLESS),
            lateness: self.lateness,
        }
    }
}

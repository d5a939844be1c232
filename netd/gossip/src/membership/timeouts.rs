//! Lengthens the failure detector's timeouts for distant members, and while this node is overloaded.
//!
//! Two measurements go in: a member's *distance*, from the round trips of SWIM's probes, and this node's *lateness*,
//! from how late it runs its own timers. On a LAN and with enough CPU, both are zero and every timeout keeps its base
//! value.
//!
//! The distance D is the member's round trip, less 50 ms. The lateness L sums up how much later than 50 ms this node
//! has run its timers. It is at most 10 s, and shrinks by one second in five.
//!
//! | time | base | added for distance | added for lateness |
//! |---|---|---|---|
//! | probe of one member | 300 ms | 4 D, until it answers | L / 8, likewise |
//! | direct answer, before others probe | 100 ms | 1.25 D | |
//! | suspicion | 1.5 s | 6 D | L |
//! | direct ping | 2 attempts of 450 ms | D, and 4 attempts if D exceeds 50 ms | L / 4 |
//! | the daemon's answer to that ping | 1 s | 8 D | L |

use std::{collections::BTreeMap, time::Duration};

use foca::ProbeNumber;
use model::ids::NodeId;

/// The base timers allow for a round trip, or a late tick, of this length.
const TOLERATED_DELAY: Duration = Duration::from_millis(50);
/// Caps a round-trip sample. A slower answer comes from a stall, not from distance.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// Caps the lateness from one stall. A long one, such as a suspended VM, says little about the next seconds.
const MAX_STALL: Duration = Duration::from_secs(2);
const MAX_LATENESS: Duration = Duration::from_secs(10);
/// Lateness decays by the elapsed time divided by this. It thus grows only on a node that loses more than a fifth
/// of its time.
const LATENESS_DECAY_DIVISOR: u32 = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(450);
const PONG_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits of one direct ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingLimits {
    /// Attempts to connect before the host counts as silent.
    pub tries: u32,
    /// Timeout of each attempt to connect.
    pub connect: Duration,
    /// Timeout of the reply once connected. The host is then alive, and only its daemon is in doubt.
    pub pong: Duration,
}

impl PingLimits {
    /// The time that distance and lateness add to the wait for a daemon.
    pub fn extra_wait(self) -> Duration {
        self.pong.saturating_sub(PONG_TIMEOUT)
    }
}

/// The delays by which the timeouts for one member are lengthened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Allowance {
    /// The part of the member's round trip beyond [`TOLERATED_DELAY`].
    distance: Duration,
    /// The time that this node has recently lost.
    lateness: Duration,
}

impl Allowance {
    /// Extra time for the member's own answer, before others are asked to probe it.
    pub(super) fn direct_answer(self) -> Duration {
        self.distance * 5 / 4
    }

    /// Extra time for a whole probe. An indirect probe follows the direct one, and takes two round trips.
    pub(super) fn probe(self) -> Duration {
        self.distance * 4 + self.lateness / 8
    }

    /// Extra time for the member to refute a suspicion.
    pub(super) fn suspicion(self) -> Duration {
        self.distance * 6 + self.lateness
    }

    /// Returns the limits of the TCP ping that confirms the member's death.
    pub fn ping(self) -> PingLimits {
        PingLimits {
            // Long paths lose packets, and a host without netd must pass this test every second.
            tries: if self.distance > TOLERATED_DELAY { 4 } else { 2 },
            connect: CONNECT_TIMEOUT + self.distance + self.lateness / 4,
            pong: PONG_TIMEOUT + self.distance * 8 + self.lateness,
        }
    }
}

/// Estimates each member's round-trip time and this node's lateness.
#[derive(Debug, Default)]
pub(super) struct DelayEstimator {
    /// The target and send time of each unanswered probe. Their numbers wrap around, which bounds the map.
    sent: BTreeMap<ProbeNumber, (NodeId, Duration)>,
    round_trips: BTreeMap<NodeId, Duration>,
    /// The average over all members stands in for one that has not answered yet.
    average_round_trip: Duration,
    lateness: Duration,
    now: Duration,
}

impl DelayEstimator {
    pub(super) fn advance(&mut self, now: Duration) {
        self.lateness = self
            .lateness
            .saturating_sub(now.saturating_sub(self.now) / LATENESS_DECAY_DIVISOR);
        self.now = now;
    }

    /// Records that this node ran a timer `delay` after its deadline.
    pub(super) fn record_lateness(&mut self, delay: Duration) {
        let excess = delay.saturating_sub(TOLERATED_DELAY).min(MAX_STALL);
        self.lateness = (self.lateness + excess).min(MAX_LATENESS);
    }

    pub(super) fn on_probe_sent(&mut self, node: NodeId, number: ProbeNumber) {
        self.sent.insert(number, (node, self.now));
    }

    /// Adds the round trip of an answered probe to both moving averages.
    pub(super) fn on_ack(&mut self, node: NodeId, number: ProbeNumber) {
        let Some((_, sent_at)) = self.sent.remove(&number).filter(|(to, _)| *to == node) else {
            return;
        };

        let sample = self.now.saturating_sub(sent_at).min(MAX_ROUND_TRIP);
        self.average_round_trip = (self.average_round_trip * 7 + sample) / 8;

        let estimate = self.round_trips.entry(node).or_insert(sample);
        // The lower value weighs more, so that one slow answer is soon forgotten.
        *estimate = (sample.min(*estimate) * 3 + sample.max(*estimate)) / 4;
    }

    pub(super) fn forget(&mut self, removed: impl Fn(NodeId) -> bool) {
        self.round_trips.retain(|node, _| !removed(*node));
    }

    pub(super) fn allowance(&self, node: NodeId) -> Allowance {
        let round_trip = self.round_trips.get(&node).unwrap_or(&self.average_round_trip);
        Allowance {
            distance: round_trip.saturating_sub(TOLERATED_DELAY),
            lateness: self.lateness,
        }
    }
}

//! Adapts Raft's tick length to the round-trip times between managers, so that a cluster on a LAN replaces a dead
//! leader quickly, and one that spans regions can still finish an election.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

/// The election timeout is random, between this and twice this.
pub const ELECTION_TICKS: usize = 6;
/// On a LAN, an election starts 300 to 600 ms after the leader dies. A leader whose disk or CPU stalls for 300 ms can
/// lose its leadership too.
pub const MIN_TICK: Duration = Duration::from_millis(50);
/// Elections can fail between managers whose round trip exceeds this.
pub const MAX_TICK: Duration = Duration::from_millis(500);
/// The interval of heartbeats. It is independent of the leader's tick, because a nearby follower may tick faster.
pub const HEARTBEAT: Duration = MIN_TICK;
/// Round trips remembered per manager.
const SAMPLES: usize = 9;
/// Ticks are multiples of this, so that they do not change with every sample.
const STEP_MS: u128 = 10;

/// Round trips and the tick that follows from them.
#[derive(Debug)]
pub(super) struct Pace {
    jitter: StdRng,
    samples: BTreeMap<u64, VecDeque<Duration>>,
    tick: Duration,
}

impl Pace {
    pub(super) fn new(seed: u64) -> Pace {
        Pace {
            jitter: StdRng::seed_from_u64(seed),
            samples: BTreeMap::new(),
            tick: MIN_TICK,
        }
    }

    /// The round-trip time to the nearest quorum, clamped between [`MIN_TICK`] and [`MAX_TICK`]. The election timeout
    /// thus spans at least six round trips, and a vote needs two.
    pub(super) fn tick(&self) -> Duration {
        self.tick
    }

    /// The time until the next tick, with jitter of up to an eighth. Without it, managers started together would
    /// campaign simultaneously six times as often.
    pub(super) fn jittered_tick(&mut self) -> Duration {
        let eighth = self.tick / 8;
        let jitter_micros = self.jitter.random_range(0..=eighth.as_micros() * 2);
        self.tick - eighth + Duration::from_micros(u64::try_from(jitter_micros).unwrap_or(0))
    }

    /// Shortest time without a leader before an election.
    pub(super) fn election_timeout(&self) -> Duration {
        self.tick
            .saturating_mul(u32::try_from(ELECTION_TICKS).unwrap_or(u32::MAX))
    }

    pub(super) fn record_round_trip(&mut self, id: u64, took: Duration) {
        let samples = self.samples.entry(id).or_default();
        samples.push_back(took);
        if samples.len() > SAMPLES {
            samples.pop_front();
        }
    }

    /// Returns the median of the recent round trips to a manager, or `None` if none was measured.
    pub(super) fn median(&self, id: u64) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.samples.get(&id)?.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }

    /// Forgets the samples of the managers whose Raft id `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.samples.retain(|id, _| keep(*id));
    }

    /// Recomputes the tick. `others` excludes this manager; `quorum` includes it.
    pub(super) fn update_tick(&mut self, others: &[u64], quorum: usize) {
        // An unmeasured voter counts as near: it may be dead, and must not slow the others.
        let mut round_trips: Vec<Duration> = others
            .iter()
            .map(|id| self.median(*id).unwrap_or(Duration::ZERO))
            .collect();
        round_trips.sort_unstable();

        // This manager is part of the quorum, so it needs the nearest `quorum - 1` others.
        let farthest = quorum.checked_sub(2).and_then(|i| round_trips.get(i));

        let ms = farthest.map_or(0, |t| t.as_millis().div_ceil(STEP_MS) * STEP_MS);
        let wanted = Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX)).clamp(MIN_TICK, MAX_TICK);

        // Ignore a decrease of up to 20 %, since the next samples may be longer again.
        let much_shorter = wanted.saturating_mul(5) < self.tick.saturating_mul(4);
        if wanted > self.tick || much_shorter || wanted == MIN_TICK {
            self.tick = wanted;
        }
    }
}

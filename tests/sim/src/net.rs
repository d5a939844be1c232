//! The simulated network: reachability, loss and delay.

use crate::{
    rng::Rng,
    script::{MAX_HOSTS, Weather},
};

const N: usize = MAX_HOSTS as usize;

#[derive(Debug)]
pub(crate) struct Net {
    cut: [[bool; N]; N],
    pub weather: Weather,
}

impl Net {
    /// A fully connected network.
    pub(crate) fn new(weather: Weather) -> Net {
        Net {
            cut: [[false; N]; N],
            weather,
        }
    }

    /// Restores all links.
    pub(crate) fn heal(&mut self) {
        self.cut = [[false; N]; N];
    }

    /// Cuts the links for which `open` is false.
    pub(crate) fn keep(&mut self, open: impl Fn(usize, usize) -> bool) {
        for (from, row) in self.cut.iter_mut().enumerate() {
            for (to, cut) in row.iter_mut().enumerate() {
                *cut |= !open(from, to);
            }
        }
    }

    /// Whether `from` can reach `to`.
    pub(crate) fn open(&self, from: usize, to: usize) -> bool {
        !self.cut[from][to]
    }

    /// A random one-way delay, µs.
    pub(crate) fn way(&self, rng: &mut Rng) -> u64 {
        let w = &self.weather;
        // Most are near the shortest.
        let spread = w.far_us.saturating_sub(w.near_us);
        match rng.chance(800) {
            true => w.near_us + rng.below(spread / 8 + 1),
            false => w.near_us + rng.below(spread + 1),
        }
    }

    /// When copies of a message arrive, µs from now: none, one or two.
    pub(crate) fn fate(&self, rng: &mut Rng, from: usize, to: usize) -> [Option<u64>; 2] {
        if from == to {
            return [Some(20), None];
        }
        if !self.open(from, to) || rng.chance(self.weather.loss) {
            return [None, None];
        }
        let first = self.way(rng);
        let twice = rng.chance(self.weather.twice);
        [Some(first), twice.then(|| self.way(rng) * 3)]
    }

    /// The delay of a stream message, µs. Loss only adds delay; a cut link gives `None`.
    pub(crate) fn stream(&self, rng: &mut Rng, from: usize, to: usize) -> Option<u64> {
        let late = match rng.chance(self.weather.loss) {
            true => 200_000,
            false => 0,
        };
        (from == to || self.open(from, to)).then(|| self.way(rng) + late)
    }
}

//! Row versions and SWIM generations, which must not repeat after a restart.

use serde::{Deserialize, Serialize};

/// Row versions reserved by one disk write.
pub(super) const RESERVE: u64 = 4096;

/// Stored as JSON, so the field names must stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Counters {
    /// No row was given a higher version than this.
    pub version: u64,
    /// SWIM's generation of the daemon that runs or ran last.
    pub generation: u64,
}

/// The generation and the range of versions that this run of the daemon may use.
#[derive(Debug)]
pub struct Reservation {
    counters: Counters,
    next: u64,
}

impl Reservation {
    /// Continues above the counters that the previous run `saved`.
    pub fn after(saved: Counters, unix_seconds: u64) -> Reservation {
        Reservation {
            counters: Counters {
                version: saved.version + RESERVE,
                // The clock only helps when the disk was lost: peers would take a low generation for an old one.
                generation: (saved.generation + 1).max(unix_seconds),
            },
            next: saved.version + 1,
        }
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the counters to save.
    pub(super) fn raise_generation(&mut self, generation: u64) -> Counters {
        self.counters.generation = self.counters.generation.max(generation);
        self.counters
    }

    /// Returns an unused version, and the counters to save if the range had to grow.
    pub(super) fn next_version(&mut self) -> (u64, Option<Counters>) {
        let version = self.next;
        self.next += 1;
        if version <= self.counters.version {
            return (version, None);
        }
        self.counters.version = version + RESERVE;
        (version, Some(self.counters))
    }
}

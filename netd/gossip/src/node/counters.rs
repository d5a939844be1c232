//! Row versions and SWIM generations, which must not repeat after a restart.
//!
//! Peers ignore a row or a member whose number is lower than the one they have. A number must therefore be on
//! disk before it is sent. To avoid one write for each row, versions are reserved in large ranges.

use serde::{Deserialize, Serialize};

/// Row versions reserved by one disk write.
pub(super) const VERSIONS_PER_RESERVATION: u64 = 4096;

/// The counters on disk. Stored as JSON, so the field names must stay.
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
    /// The next unused row version.
    next: u64,
}

impl Reservation {
    /// Continues above the counters that the previous run `saved`.
    pub fn after(saved: Counters, unix_seconds: u64) -> Reservation {
        Reservation {
            counters: Counters {
                version: saved.version + VERSIONS_PER_RESERVATION,
                // The clock only helps when the disk was lost: peers would take a low generation for an old one.
                generation: (saved.generation + 1).max(unix_seconds),
            },
            next: saved.version + 1,
        }
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Records that SWIM has moved on to `generation`, and returns the counters to save.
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

        self.counters.version = version + VERSIONS_PER_RESERVATION;
        (version, Some(self.counters))
    }
}

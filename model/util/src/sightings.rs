//! Measures for how long something has been observed again and again, such as a peer that is ahead of this node.

use std::time::Duration;

/// The times of the first and the latest of a series of observations.
#[derive(Debug, Clone, Copy)]
pub struct Sightings {
    pub first: Duration,
    pub last: Duration,
}

impl Sightings {
    /// Adds an observation to `series`, which it starts if there is none. Returns the updated series.
    pub fn record(series: &mut Option<Sightings>, now: Duration) -> Sightings {
        let first = series.map_or(now, |series| series.first);
        *series.insert(Sightings { first, last: now })
    }
}

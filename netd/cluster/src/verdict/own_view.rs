//! Tells a node that misses the cluster's changes from one whose cluster has no manager.

use std::time::Duration;

use super::evidence::Vitals;

/// The view is stale after so long behind a peer, without any progress.
const BEHIND: Duration = Duration::from_secs(8);
/// Or after so long without a manager, while a peer has one. A node dials at least every 5 s.
const ALONE: Duration = Duration::from_secs(12);
/// A peer's word counts for so long.
const HEARD: Duration = Duration::from_secs(10);

/// The first and the last time of an unbroken run of such answers.
type Run = Option<(Duration, Duration)>;

#[derive(Debug, Default)]
pub(super) struct OwnView {
    revision: u64,
    has_manager: bool,
    behind: Run,
    alone: Run,
}

impl OwnView {
    pub(super) fn follow(&mut self, now: Duration, revision: u64, has_manager: bool) {
        self.behind
            .take_if(|(_, last)| revision != self.revision || now > *last + HEARD);
        self.alone.take_if(|(_, last)| has_manager || now > *last + HEARD);
        (self.revision, self.has_manager) = (revision, has_manager);
    }

    /// The peer must not be confined.
    pub(super) fn compare(&mut self, now: Duration, peer: &Vitals) {
        if peer.has_manager && peer.revision > self.revision {
            self.behind.get_or_insert((now, now)).1 = now;
        }
        if peer.has_manager && !self.has_manager {
            self.alone.get_or_insert((now, now)).1 = now;
        }
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.behind.is_some() || self.alone.is_some()
    }

    pub(super) fn is_stale(&self, patience: Duration) -> bool {
        let lasts = |run: Run, time| run.is_some_and(|(first, last)| last >= first + time + patience);
        lasts(self.behind, BEHIND) || lasts(self.alone, ALONE)
    }
}

//! Detects that this node's view, its copy of the cluster's desired state, is stale.
//!
//! A node that gets no changes cannot tell by itself whether it misses some, or the cluster has no manager. So it
//! compares itself with the [`Vitals`] of the peers that it probes.

use std::time::Duration;

use netd_util::Sightings;

use super::evidence::Vitals;

/// The view is stale after this long behind a peer, without any progress.
const MAX_TIME_BEHIND: Duration = Duration::from_secs(8);
/// It is also stale after this long without a manager, while a peer has one. A node dials at least every 5 s.
const MAX_TIME_DISCONNECTED: Duration = Duration::from_secs(12);
/// A suspicion is dropped if no peer's answer confirms it for this long.
const EVIDENCE_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct OwnView {
    revision: u64,
    has_manager: bool,
    /// The answers that showed a higher revision, since this node last made progress.
    behind: Option<Sightings>,
    /// The answers of peers with a manager, since this node lost its own.
    disconnected: Option<Sightings>,
}

impl OwnView {
    /// Records this node's own state, and drops the suspicions that it refutes or that have expired.
    pub(super) fn update(&mut self, now: Duration, revision: u64, has_manager: bool) {
        self.behind
            .take_if(|answers| revision != self.revision || now > answers.last + EVIDENCE_TTL);
        self.disconnected
            .take_if(|answers| has_manager || now > answers.last + EVIDENCE_TTL);

        self.revision = revision;
        self.has_manager = has_manager;
    }

    /// Compares this node with a peer's answer. The peer must be trusted, and so not a confined worker.
    pub(super) fn compare(&mut self, now: Duration, peer: &Vitals) {
        if peer.has_manager && peer.revision > self.revision {
            Sightings::record(&mut self.behind, now);
        }
        if peer.has_manager && !self.has_manager {
            Sightings::record(&mut self.disconnected, now);
        }
    }

    /// Whether any recent answer suggests that the view is stale.
    pub(super) fn is_suspect(&self) -> bool {
        self.behind.is_some() || self.disconnected.is_some()
    }

    /// Whether a suspicion has lasted long enough. `extra_wait` allows for a slow network or an overloaded node.
    pub(super) fn is_stale(&self, extra_wait: Duration) -> bool {
        spans(self.behind, MAX_TIME_BEHIND + extra_wait) || spans(self.disconnected, MAX_TIME_DISCONNECTED + extra_wait)
    }
}

fn spans(answers: Option<Sightings>, period: Duration) -> bool {
    answers.is_some_and(|answers| answers.last >= answers.first + period)
}

//! Remembers the outcomes of recent requests, so that a retried command takes effect once.
//!
//! A proposer that gets no response cannot know whether its command was committed, so it sends it again under the same
//! request id. This table is replicated, and expires by the log's timestamps, so every manager recognises the retry.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Serialize};

use super::{Applied, Cause, CommandRefusal, Note};

/// How long an outcome is kept, in ms of log time. A manager that waits for a leader retries for 10 s, and each attempt
/// may be in flight for 10 s more.
pub const REMEMBERED_MS: u64 = 30_000;

/// This many requests are kept regardless of age.
pub const MIN_REMEMBERED: usize = 4096;

/// At most this many requests are kept, at about 80 bytes each in memory and 40 in each snapshot. Above 2,000 writes a
/// second this covers less than [`REMEMBERED_MS`]; at 20,000 it covers three seconds.
pub const MAX_REMEMBERED: usize = 65_536;

/// The revision that contains a request, and its result.
pub type RequestOutcome = Result<(u64, Applied), CommandRefusal>;

/// Outcomes of recent requests, so that a retry takes effect once. Evicts the oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Requests {
    /// The log time in ms and the id of each request, oldest first.
    order: VecDeque<(u64, u128)>,
    outcomes: BTreeMap<u128, PackedOutcome>,
    /// Further details of some outcomes. Snapshots store them separately, as an extension.
    #[serde(skip)]
    pub(super) notes: BTreeMap<u128, Note>,
}

/// An outcome that stores the common case without an allocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RequestOutcome", into = "RequestOutcome")]
enum PackedOutcome {
    /// Done, with this revision.
    Done(u64),
    Other(Box<RequestOutcome>),
}

impl From<RequestOutcome> for PackedOutcome {
    fn from(outcome: RequestOutcome) -> PackedOutcome {
        match outcome {
            Ok((revision, Applied::Done)) => PackedOutcome::Done(revision),
            other => PackedOutcome::Other(Box::new(other)),
        }
    }
}

impl From<PackedOutcome> for RequestOutcome {
    fn from(packed: PackedOutcome) -> RequestOutcome {
        match packed {
            PackedOutcome::Done(revision) => Ok((revision, Applied::Done)),
            PackedOutcome::Other(other) => *other,
        }
    }
}

impl Requests {
    pub(super) fn get(&self, request: u128) -> Option<RequestOutcome> {
        self.outcomes.get(&request).cloned().map(RequestOutcome::from)
    }

    pub(super) fn within(&self, ids: RangeInclusive<u128>) -> impl Iterator<Item = u128> {
        self.outcomes.range(ids).map(|(id, _)| *id)
    }

    /// Lists the causes of the refusals. The encoded outcomes lack them, so snapshots store them separately.
    pub(super) fn causes(&self) -> Vec<(u128, &Cause)> {
        let mut causes = Vec::new();
        for (id, outcome) in &self.outcomes {
            if let PackedOutcome::Other(outcome) = outcome
                && let Err(refusal) = &**outcome
                && let Some(cause) = refusal.cause.as_deref()
            {
                causes.push((*id, cause));
            }
        }
        causes
    }

    /// Puts the result of [`Requests::causes`] back after a snapshot was decoded.
    pub(super) fn restore_causes(&mut self, causes: Vec<(u128, Cause)>) {
        for (id, cause) in causes {
            if let Some(PackedOutcome::Other(outcome)) = self.outcomes.get_mut(&id)
                && let Err(refusal) = &mut **outcome
            {
                refusal.cause = Some(Box::new(cause));
            }
        }
    }

    /// Records an outcome, and evicts those that are no longer needed.
    pub(super) fn put(&mut self, now_ms: u64, request: u128, outcome: RequestOutcome) {
        if fault_injection::on(Mutant::ForgetRequest) {
            return;
        }
        if self.outcomes.insert(request, outcome.into()).is_some() {
            return;
        }

        // Evict before pushing, or the deque would double its capacity at the limit.
        while self.is_full(now_ms)
            && let Some((_, old)) = self.order.pop_front()
        {
            self.outcomes.remove(&old);
            self.notes.remove(&old);
        }
        self.order.push_back((now_ms, request));
    }

    /// Whether a new request evicts the oldest.
    fn is_full(&self, now_ms: u64) -> bool {
        let oldest_has_expired = self
            .order
            .front()
            .is_some_and(|(time_ms, _)| time_ms.saturating_add(REMEMBERED_MS) < now_ms);
        self.order.len() >= MAX_REMEMBERED || (self.order.len() >= MIN_REMEMBERED && oldest_has_expired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(r: &mut Requests, now_ms: u64, ids: std::ops::Range<u128>) {
        for id in ids {
            r.put(now_ms, id, Ok((1, Applied::Done)));
        }
    }

    #[test]
    fn what_may_still_be_sent_again_is_remembered() {
        let mut r = Requests::default();
        // A busy half minute: far more than `MIN_REMEMBERED`.
        fill(&mut r, 0, 0..10_000);
        fill(&mut r, REMEMBERED_MS, 10_000..20_000);
        assert!(
            r.get(0).is_some() && r.get(19_999).is_some(),
            "sent again after {REMEMBERED_MS} ms"
        );
        // The oldest expire, down to `MIN_REMEMBERED`.
        fill(&mut r, REMEMBERED_MS + 1, 20_000..20_001);
        assert!(r.get(9_999).is_none() && r.get(10_000).is_some());
        fill(&mut r, 10 * REMEMBERED_MS, 30_000..30_001);
        assert_eq!(r.order.len(), MIN_REMEMBERED, "these stay however old they are");
        assert_eq!(r.outcomes.len(), MIN_REMEMBERED);
    }

    #[test]
    fn a_flood_does_not_fill_the_memory() {
        let mut r = Requests::default();
        let flood = MAX_REMEMBERED as u128 + 1000;
        fill(&mut r, 5, 0..flood);
        assert_eq!((r.order.len(), r.outcomes.len()), (MAX_REMEMBERED, MAX_REMEMBERED));
        assert!(r.get(999).is_none() && r.get(1000).is_some(), "the newest stay");
        // A repeated id adds no entry.
        fill(&mut r, 5, flood - 1..flood);
        assert!(r.get(1000).is_some());
    }

    #[test]
    fn a_snapshot_holds_outcomes_as_they_were_given() {
        let refused = || CommandRefusal::new(model::Code::Conflict, "no", "yes");
        let outcomes: [RequestOutcome; 3] = [Ok((7, Applied::Done)), Ok((8, Applied::Block(1))), Err(refused())];
        let mut r = Requests::default();
        for (id, outcome) in (1..).zip(outcomes.clone()) {
            r.put(5, id, outcome);
        }
        let plain: BTreeMap<u128, RequestOutcome> = (1..).zip(outcomes).collect();
        let octets = postcard::to_extend(&(&r.order, &plain), Vec::new()).unwrap();
        assert_eq!(postcard::to_extend(&r, Vec::new()).unwrap(), octets);
        assert_eq!(postcard::from_bytes::<Requests>(&octets).unwrap(), r);
        assert_eq!(r.get(2), Some(Ok((8, Applied::Block(1)))));
    }
}

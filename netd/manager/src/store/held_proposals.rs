//! Makes proposals wait for the round of Raft that is under way, so that they share the next one.
//!
//! A round costs a message to each follower and a sync on every manager, however many entries it carries. Without the
//! wait, a busy leader would start a round for every few proposals. A proposal that finds no round under way does not
//! wait.

use std::time::Duration;

/// The longest wait. Between distant managers a round takes far longer than it costs, so there the rounds may overlap.
const MAX_WAIT: Duration = Duration::from_millis(5);

/// The proposals that have not been passed to Raft yet, in their order.
pub(super) struct HeldProposals<P> {
    proposals: Vec<P>,
    /// When the first of them has waited long enough.
    deadline: Option<Duration>,
    limit: usize,
}

impl<P> HeldProposals<P> {
    /// The wait also ends once there are `limit` proposals.
    pub(super) fn new(limit: usize) -> Self {
        HeldProposals {
            proposals: Vec::new(),
            deadline: None,
            limit,
        }
    }

    pub(super) fn push(&mut self, proposal: P, now: Duration) {
        self.deadline.get_or_insert(now + MAX_WAIT);
        self.proposals.push(proposal);
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Whether the proposals should go on waiting for a round that is under way.
    pub(super) fn may_wait(&self, now: Duration) -> bool {
        self.proposals.len() < self.limit && self.deadline.is_some_and(|deadline| now < deadline)
    }

    pub(super) fn take(&mut self) -> Vec<P> {
        self.deadline = None;
        std::mem::take(&mut self.proposals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_ends_with_the_first_deadline_or_a_full_batch() {
        let start = Duration::from_secs(7);
        let mut held = HeldProposals::new(3);
        held.push('a', start);
        held.push('b', start + MAX_WAIT / 2);
        assert!(held.may_wait(start + MAX_WAIT / 2));
        assert!(!held.may_wait(start + MAX_WAIT));

        held.push('c', start);
        assert!(!held.may_wait(start));
        assert_eq!(held.take(), ['a', 'b', 'c']);
        assert_eq!(held.deadline(), None);
    }
}

//! Keeps the latest encoded increments of the intent (the cluster's desired state), so that a node that reconnects
//! can catch up without receiving the whole intent.

use std::{collections::VecDeque, sync::Arc};

use model::Intent;

/// Size of the history, in bytes.
const MAX_HISTORY_BYTES: usize = 4 << 20;

/// Consecutive increments as frames, and the resulting intent.
pub(super) type DeltaPath = (Vec<Arc<[u8]>>, Arc<Intent>);

/// The encoded change of the intent between two revisions.
struct Increment {
    from: u64,
    to: u64,
    frame: Arc<[u8]>,
}

/// The last increments that were sent, each beginning where the one before it ends.
#[derive(Default)]
pub(super) struct DeltaHistory {
    chain: VecDeque<Increment>,
    total_bytes: usize,
    /// The intent after the last increment.
    tip: Arc<Intent>,
}

impl DeltaHistory {
    /// Appends an increment. Streams advance in different steps, so the chain is cut back to where this one begins.
    pub(super) fn push(&mut self, from: u64, to: &Arc<Intent>, frame: &Arc<[u8]>) {
        // An increment from revision 0 is the whole intent.
        if from == 0 || to.revision <= self.tip.revision {
            return;
        }

        while let Some(dropped) = self.chain.pop_back_if(|last| last.to != from) {
            self.total_bytes -= dropped.frame.len();
        }
        self.chain.push_back(Increment {
            from,
            to: to.revision,
            frame: frame.clone(),
        });
        self.total_bytes += frame.len();
        self.tip = to.clone();

        while self.total_bytes > MAX_HISTORY_BYTES
            && let Some(oldest) = self.chain.pop_front()
        {
            self.total_bytes -= oldest.frame.len();
        }

        if self.chain.is_empty() {
            self.tip = Arc::default();
        }
    }

    /// Returns the increments from `revision` to the tip, or `None` if none of them starts at `revision`.
    pub(super) fn since(&self, revision: u64) -> Option<DeltaPath> {
        let start = self.chain.iter().position(|increment| increment.from == revision)?;
        let frames = self.chain.iter().skip(start).map(|increment| increment.frame.clone());
        Some((frames.collect(), self.tip.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: u64) -> Arc<Intent> {
        Arc::new(Intent {
            revision,
            ..Intent::default()
        })
    }

    fn frame(total_bytes: usize) -> Arc<[u8]> {
        vec![0; total_bytes].into()
    }

    #[test]
    fn increments_are_kept_as_one_chain() {
        let mut r = DeltaHistory::default();
        r.push(0, &at(5), &frame(100));
        assert!(r.since(0).is_none(), "all of it is no increment");
        r.push(5, &at(6), &frame(10));
        r.push(5, &at(7), &frame(11));
        let lengths = |r: &DeltaHistory, from| {
            r.since(from)
                .map(|(f, tip)| (f.iter().map(|f| f.len()).collect(), tip.revision))
        };
        assert_eq!(lengths(&r, 5), Some((vec![11], 7)), "the newer one counts");
        r.push(7, &at(8), &frame(12));
        r.push(8, &at(9), &frame(13));
        assert_eq!(lengths(&r, 5), Some((vec![11, 12, 13], 9)));
        assert_eq!(lengths(&r, 8), Some((vec![13], 9)));
        assert_eq!(lengths(&r, 6), None, "nobody can tell what led on from there");
        r.push(7, &at(8), &frame(12));
        assert_eq!(lengths(&r, 8), Some((vec![13], 9)), "an older one changes nothing");
        // A stream at revision 7 advances in a single step.
        r.push(7, &at(12), &frame(14));
        assert_eq!(lengths(&r, 5), Some((vec![11, 14], 12)));
        // An unconnected increment restarts the chain.
        r.push(20, &at(21), &frame(15));
        assert_eq!((lengths(&r, 7), lengths(&r, 20)), (None, Some((vec![15], 21))));
        assert_eq!(r.total_bytes, 15);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let mut r = DeltaHistory::default();
        for n in 1..=10 {
            r.push(n, &at(n + 1), &frame(MAX_HISTORY_BYTES / 4));
        }
        assert_eq!(r.chain.len(), 4);
        assert!(r.since(6).is_none() && r.since(7).is_some());
        r.push(11, &at(12), &frame(MAX_HISTORY_BYTES + 1));
        assert!(r.chain.is_empty() && r.total_bytes == 0 && r.since(11).is_none());
        r.push(12, &at(13), &frame(1));
        assert!(r.since(12).is_some());
    }
}

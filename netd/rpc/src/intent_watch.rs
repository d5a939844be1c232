//! Shares the newest intent (the cluster's desired state) among this node's tasks. It can come from any source: a
//! manager's stream, the local Raft log or the disk. The highest revision wins.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use cluster::redaction::edition_of;
use model::Intent;
use netd_support::sync::watch;

/// A shared handle to the newest intent.
#[derive(Debug, Clone)]
pub struct IntentWatch(Arc<LatestIntent>);

#[derive(Debug)]
struct LatestIntent {
    intent: watch::Sender<Arc<Intent>>,
    /// Subscribers have not yet been notified of the current intent.
    notification_pending: AtomicBool,
}

impl IntentWatch {
    pub fn new(last: Arc<Intent>) -> IntentWatch {
        IntentWatch(Arc::new(LatestIntent {
            intent: watch::Sender::new(last),
            notification_pending: AtomicBool::new(false),
        }))
    }

    /// Stores an intent if it is newer, and notifies subscribers. All sources reflect the same log, with different
    /// delays. Returns whether subscribers were notified.
    pub fn offer(&self, intent: &Arc<Intent>) -> bool {
        self.0.intent.send_if_modified(|old| {
            // A stored intent may lack its records. A demoted manager has the whole intent from its log,
            // and must exchange it for the redacted one.
            let rank = |intent: &Intent| {
                (
                    intent.revision,
                    !intent.records.is_empty(),
                    edition_of(intent).is_some(),
                )
            };
            let newer = rank(intent) > rank(old);
            if newer {
                *old = intent.clone();
            }
            self.0.notification_pending.swap(false, Ordering::Relaxed) || newer
        })
    }

    /// Stores an intent if it is newer, without notifying subscribers. The caller must call `offer` soon.
    pub fn store_without_notice(&self, intent: &Arc<Intent>) {
        self.0.intent.send_if_modified(|old| {
            if intent.revision > old.revision {
                *old = intent.clone();
                self.0.notification_pending.store(true, Ordering::Relaxed);
            }
            false
        });
    }

    /// Returns the current intent.
    pub fn now(&self) -> Arc<Intent> {
        self.0.intent.borrow().clone()
    }

    /// Subscribes to changes of the intent.
    pub fn watch(&self) -> watch::Receiver<Arc<Intent>> {
        self.0.intent.subscribe()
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

    #[test]
    fn what_is_older_changes_nothing() {
        let known = IntentWatch::new(at(5));
        let mut changes = known.watch();
        assert!(!known.offer(&at(4)) && !known.offer(&at(5)));
        assert!(!changes.has_changed().unwrap());
        assert!(known.offer(&at(9)));
        assert_eq!(changes.borrow_and_update().revision, 9);
        assert_eq!(known.now().revision, 9);
    }

    #[test]
    fn what_was_shown_is_told_with_the_next_offer_once() {
        let known = IntentWatch::new(at(5));
        let mut changes = known.watch();
        known.store_without_notice(&at(4));
        assert_eq!(known.now().revision, 5);
        known.store_without_notice(&at(7));
        assert_eq!(known.now().revision, 7);
        assert!(!changes.has_changed().unwrap());
        assert!(
            known.offer(&at(6)),
            "older than what was shown, which nobody was told of"
        );
        assert!(changes.has_changed().unwrap());
        assert_eq!(changes.borrow_and_update().revision, 7);
        assert!(!known.offer(&at(7)));
        assert!(!changes.has_changed().unwrap());
    }
}

//! The data behind a watch: the current objects of one resource, and a bounded history of their changes.
//!
//! A new watcher reads the objects, and a resuming one the history. Objects are encoded once for all watchers.
//! The writer publishes a new version of the log for each batch; versions share memory, so readers need no
//! lock.

use std::collections::BTreeSet;

use model::{ApiError, Code, Map, Shared};
use serde::{Deserialize, Serialize};

use super::position::Position;
use crate::http::labels::Labels;

/// Size of a resource's history, in bytes.
const MAX_HISTORY_BYTES: usize = 4 << 20;
/// The same for events, which every node records all the time.
const MAX_EVENT_HISTORY_BYTES: usize = 1 << 20;
/// Estimated memory of a record beside its texts, in bytes.
const RECORD_OVERHEAD: usize = 256;

/// The version of objects whose newest value always replaces the previous one.
pub(super) const UNVERSIONED: u64 = 0;

/// Returns the version of a task's object.
///
/// After a restart or an election, the leader shows a task as `assigned` or `accepted` until its runner reports it
/// again. The lower version keeps that placeholder from replacing the reported state that watchers already have.
pub(super) fn task_version(is_reported: bool) -> u64 {
    u64::from(is_reported)
}

/// An object as watchers receive it, with the labels that they filter by.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Object {
    pub(super) json: String,
    pub(super) labels: Labels,
    /// A lower version never replaces a higher one. After a restart, a source may know less than it did.
    version: u64,
    /// Tells apart objects that had the same key one after the other. Their versions are not compared.
    pub(super) incarnation: u32,
}

impl Object {
    pub(super) fn encode(value: &impl Serialize, labels: &Labels, version: u64) -> Shared<Object> {
        let mut json = serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned());
        json.shrink_to_fit();
        Shared::new(Object {
            json,
            labels: labels.clone(),
            version,
            incarnation: 0,
        })
    }

    /// Whether this is an earlier version of the same incarnation as `other`.
    fn is_older_than(&self, other: &Object) -> bool {
        self.incarnation == other.incarnation && self.version < other.version
    }
}

/// A key and its new object; `None` removes it.
pub(super) type Change = (String, Option<Shared<Object>>);

/// The changes that bring a log up to one revision of the cluster's state.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) revision: u64,
    /// Whether objects that `changes` omits are gone.
    pub(super) complete: bool,
    pub(super) changes: Vec<Change>,
}

/// One change in the history.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) key: String,
    pub(super) object: Option<Shared<Object>>,
    /// The labels before the change, which show whether a watcher knew the object. `None` if the object is new.
    pub(super) former_labels: Option<Labels>,
    pub(super) position: String,
}

impl Record {
    fn size(&self) -> usize {
        let labels = self
            .former_labels
            .iter()
            .chain(self.object.iter().map(|object| &object.labels))
            .flatten();
        let labels: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
        RECORD_OVERHEAD + labels + self.object.as_ref().map_or(0, |object| object.json.len())
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ChangeLog {
    /// The position after the newest change.
    pub(super) end: Position,
    /// Whether the log keeps no current objects. That is the case for events.
    pub(super) history_only: bool,
    pub(super) objects: Map<String, Shared<Object>>,
    /// By sequence number, without gaps, up to `end`.
    pub(super) history: Map<u64, Record>,
    history_size: usize,
}

impl ChangeLog {
    pub(super) fn new(cluster: u64, history_only: bool) -> ChangeLog {
        let end = Position {
            cluster,
            log: rand::random(),
            ..Position::default()
        };
        ChangeLog {
            end,
            history_only,
            ..ChangeLog::default()
        }
    }

    /// The lowest sequence number that a reader can continue after.
    pub(super) fn oldest(&self) -> u64 {
        self.end.sequence - self.history.len() as u64
    }

    /// Applies a batch, and returns the changes that had an effect.
    ///
    /// Replaying the result on the previous log gives the same positions, which the journal relies on.
    pub(super) fn apply(&mut self, mut batch: Batch) -> Batch {
        // Spell out the removals that a complete batch implies. The result omits the unchanged objects, so it must
        // not count as complete when it is replayed.
        if std::mem::take(&mut batch.complete) {
            let kept: BTreeSet<&String> = batch.changes.iter().map(|(key, _)| key).collect();
            let gone = self.objects.keys().filter(|key| !kept.contains(key));
            let gone: Vec<Change> = gone.map(|key| (key.clone(), None)).collect();
            batch.changes.splice(..0, gone);
        }

        // No reader has a position before the first batch, so that needs no history.
        let keeps_history = self.end.revision > 0 || self.history_only;
        if !keeps_history {
            self.end.revision = batch.revision;
        }

        batch.changes.retain(|(key, object)| {
            if !self.is_changed_by(key, object.as_ref()) {
                return false;
            }

            if keeps_history {
                self.record(batch.revision, key, object.clone());
            }
            match object {
                Some(object) if !self.history_only => self.objects.insert(key.clone(), object.clone()),
                _ => self.objects.remove(key),
            };
            true
        });
        batch
    }

    /// Whether setting `key` to `new` has an effect. A repeated or outdated object has none.
    fn is_changed_by(&self, key: &str, new: Option<&Shared<Object>>) -> bool {
        match (self.objects.get(key), new) {
            (Some(former), Some(new)) if new.is_older_than(former) => false,
            (former, new) => former != new,
        }
    }

    /// Appends a change to the history, and evicts the oldest ones beyond the size limit.
    fn record(&mut self, revision: u64, key: &str, object: Option<Shared<Object>>) {
        self.end.revision = self.end.revision.max(revision);
        self.end.sequence += 1;
        let record = Record {
            key: key.to_owned(),
            object,
            former_labels: self.objects.get(key).map(|former| former.labels.clone()),
            position: self.end.to_string(),
        };
        self.history_size += record.size();
        self.history.insert(self.end.sequence, record);

        let limit = if self.history_only {
            MAX_EVENT_HISTORY_BYTES
        } else {
            MAX_HISTORY_BYTES
        };
        while self.history_size > limit
            && let Some(dropped) = self.history.remove(&(self.oldest() + 1))
        {
            self.history_size -= dropped.size();
        }
    }

    /// Drops all changes. A watcher that lacks one must begin anew.
    pub(super) fn clear_history(&mut self) {
        self.history.clear();
        self.history_size = 0;
    }

    /// Checks that the history has every change after `position`.
    pub(super) fn continues(&self, position: Position) -> Result<(), ApiError> {
        let (reason, why) = if position.cluster != self.end.cluster {
            ("other_cluster", "belongs to another cluster")
        } else if position.log != self.end.log || position.sequence > self.end.sequence {
            (
                "unknown_position",
                "belongs to another node or resource, or to a history that this node has lost",
            )
        } else if position.sequence < self.oldest() {
            ("position_too_old", "is older than the changes that this node keeps")
        } else {
            return Ok(());
        };

        let error = ApiError::new(
            Code::Conflict,
            format!("position {position} {why}"),
            "the same watch without resume",
        );
        Err(error.because(reason).about("position", position))
    }
}

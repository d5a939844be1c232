//! Replays the log's records, oldest first, into the state from which Raft starts. `Log::open` calls it.
//!
//! Records are only ever appended, so a later record can override an earlier one: a new leader may overwrite
//! uncommitted entries, and a leader's snapshot replaces all entries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::peer::{Conf, Entry, HardState, Snapshot, Start};

/// A record's body.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Record {
    /// The initial voters; the first record of a log.
    Boot { conf: Conf },
    /// The writes of one `Ready`.
    Batch { hard: HardState, entries: Vec<Entry> },
    /// A leader's snapshot replaced the log.
    Installed { hard: HardState, index: u64, term: u64 },
}

/// Accumulates records into a [`Start`].
#[derive(Default)]
pub(super) struct Fold {
    conf: Option<Conf>,
    pub(super) hard: HardState,
    /// Index and term of the entry before `entries`. `None` if the record that named it was compacted away.
    base: Option<(u64, u64)>,
    entries: Vec<Entry>,
}

impl Fold {
    /// Returns the index at which the log ends so far.
    pub(super) fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.base_index(), |entry| entry.index)
    }

    fn base_index(&self) -> u64 {
        self.base.map_or(0, |(index, _)| index)
    }

    /// Replays one record. Returns the highest log index that it covers, or 0 if it covers none.
    ///
    /// An error describes how the log is damaged.
    pub(super) fn add(&mut self, record: Record) -> Result<u64, &'static str> {
        match record {
            Record::Boot { conf } => {
                if self.conf.is_some() || !self.entries.is_empty() {
                    return Err("a boot record appears in the middle of the log");
                }
                self.conf = Some(conf);
                self.base = Some((0, 0));
                Ok(0)
            }
            Record::Installed { hard, index, term } => {
                self.hard = hard;
                self.base = Some((index, term));
                self.entries.clear();
                Ok(index)
            }
            Record::Batch { hard, entries } => {
                self.hard = hard;
                self.append_entries(entries)
            }
        }
    }

    /// Appends `entries`, replacing any at the same or a later index.
    fn append_entries(&mut self, entries: Vec<Entry>) -> Result<u64, &'static str> {
        let Some(first_new) = entries.first().map(|entry| entry.index) else {
            return Ok(0);
        };

        let first_kept = self.last_index() + 1 - self.entries.len() as u64;
        let leaves_gap = first_new > self.last_index() + 1;
        let entries_missing = match self.base {
            Some(_) => leaves_gap || first_new < first_kept,
            // After compaction, the first entries may have any index and may be overwritten by lower ones. The
            // snapshot covers them all.
            None => leaves_gap && !self.entries.is_empty(),
        };
        if entries_missing {
            return Err("entries are missing");
        }
        if entries.windows(2).any(|pair| pair[1].index != pair[0].index + 1) {
            return Err("entries are not consecutive");
        }

        let keep = usize::try_from(first_new.saturating_sub(first_kept)).unwrap_or(usize::MAX);
        self.entries.truncate(keep);
        self.entries.extend(entries);
        Ok(self.last_index())
    }

    /// Whether the log has every entry from the end of `snapshot` up to `index`. `None` stands for the empty state
    /// before the first entry.
    pub(super) fn continues(&self, snapshot: Option<&Snapshot>, index: u64) -> bool {
        let Some(first) = self.entries.first().filter(|_| self.last_index() >= index) else {
            return false;
        };
        let Some(snapshot) = snapshot else {
            return self.conf.is_some() && first.index == 1;
        };

        let is_last_of_snapshot = |entry: &Entry| entry.index == snapshot.index && entry.term == snapshot.term;
        first.index == snapshot.index + 1 || self.entries.iter().any(is_last_of_snapshot)
    }

    /// Combines the replayed records with the newest snapshot on disk.
    pub(super) fn finish(mut self, snapshot: Option<Arc<Snapshot>>) -> Result<Start, &'static str> {
        let (conf, base) = match &snapshot {
            Some(snapshot) => (snapshot.conf.clone(), self.align_with_snapshot(snapshot)),
            None => self
                .conf
                .zip(self.base)
                .ok_or("its first records are missing and there is no snapshot")?,
        };
        Ok(Start {
            hard: self.hard,
            conf,
            base,
            entries: self.entries,
            snapshot,
        })
    }

    /// Chooses the log's base (index and term), and drops the entries up to it.
    fn align_with_snapshot(&mut self, snapshot: &Snapshot) -> (u64, u64) {
        let snapshot_end = (snapshot.index, snapshot.term);
        if snapshot.index > self.last_index().max(self.base_index()) {
            self.entries.clear();
            return snapshot_end;
        }
        if let Some(base) = self.base {
            return base;
        }

        // Older segments were deleted. The base is the snapshot's last entry, or else the first entry itself.
        if self
            .entries
            .first()
            .is_none_or(|first| first.index == snapshot.index + 1)
        {
            return snapshot_end;
        }
        let first = self.entries.remove(0);
        (first.index, first.term)
    }
}

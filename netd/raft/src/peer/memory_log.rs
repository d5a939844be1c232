//! The in-memory copy of the log that the `raft` library reads through its [`Storage`] trait.

use std::{cell::Cell, collections::VecDeque, sync::Arc};

use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError, eraftpb as pb};

use super::{
    convert,
    message::{Conf, HardState, Snapshot},
};

/// Estimated bytes of an entry besides its data and context.
const ENTRY_OVERHEAD: usize = 24;

/// The library's storage: the entries since the last compaction, in memory. They are also on disk, except while a
/// `Ready` awaits its write.
pub(super) struct MemoryLog {
    pub(super) hard: HardState,
    pub(super) conf: Conf,
    /// Index of the entry before `entries`. That entry is gone, but Raft still needs its term.
    base_index: u64,
    base_term: u64,
    entries: VecDeque<pb::Entry>,
    snapshot: Option<Arc<Snapshot>>,
    /// A member needs a snapshot newer than `snapshot`.
    pub(super) wanted: Cell<bool>,
}

impl MemoryLog {
    pub(super) fn new(
        hard: HardState,
        conf: Conf,
        (base_index, base_term): (u64, u64),
        entries: VecDeque<pb::Entry>,
        snapshot: Option<Arc<Snapshot>>,
    ) -> MemoryLog {
        MemoryLog {
            hard,
            conf,
            base_index,
            base_term,
            entries,
            snapshot,
            wanted: Cell::new(false),
        }
    }

    fn first(&self) -> u64 {
        self.base_index + 1
    }

    pub(super) fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        let at = usize::try_from(index.checked_sub(self.first())?).ok()?;
        self.entries.get(at).map(|entry| entry.term)
    }

    pub(super) fn entry(&self, index: u64) -> Option<pb::Entry> {
        let at = usize::try_from(index.checked_sub(self.first())?).ok()?;
        self.entries.get(at).cloned()
    }

    pub(super) fn last_index_beyond(&self, index: u64, bytes: usize) -> u64 {
        let mut total = 0;
        let mut newest_first = self.entries.iter().rev().skip_while(|entry| entry.index > index);
        let beyond = newest_first.find(|entry| {
            total += entry.data.len();
            total > bytes
        });
        beyond.map_or(self.base_index, |entry| entry.index)
    }

    /// Appends entries, replacing any at the same or a later index.
    pub(super) fn append(&mut self, entries: Vec<pb::Entry>) {
        if let Some(first) = entries.first() {
            let keep = first.index.saturating_sub(self.first());
            self.entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        }
        self.entries.extend(entries);
    }

    /// Replaces the log with a leader's snapshot.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.base_index = snapshot.index;
        self.base_term = snapshot.term;
        self.entries.clear();
        self.conf = snapshot.conf.clone();
        self.hard.commit = self.hard.commit.max(snapshot.index);
        self.snapshot = Some(Arc::new(snapshot));
    }

    /// Keeps a local snapshot for followers that lag far behind.
    pub(super) fn keep(&mut self, snapshot: Arc<Snapshot>) {
        self.snapshot = Some(snapshot);
        self.wanted.set(false);
    }

    /// Forgets the entries up to `index`, if a snapshot covers them.
    pub(super) fn compact(&mut self, index: u64) {
        let covered = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        let index = index.min(covered);
        if index > self.base_index
            && let Some(term) = self.term_at(index)
        {
            let count = usize::try_from(index - self.base_index).unwrap_or(usize::MAX);
            self.entries.drain(..count.min(self.entries.len()));
            self.base_index = index;
            self.base_term = term;
        }
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(
            convert::hard_to_pb(&self.hard),
            convert::conf_to_pb(&self.conf),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<pb::Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }

        let from = usize::try_from(low - self.first()).unwrap_or(usize::MAX);
        let count = usize::try_from(high.saturating_sub(low)).unwrap_or(0);
        let mut bytes_left = max_size.into().unwrap_or(u64::MAX);
        let mut out = Vec::new();
        for entry in self.entries.iter().skip(from).take(count) {
            let size = (entry.data.len() + entry.context.len() + ENTRY_OVERHEAD) as u64;
            // `Storage` requires at least one entry, however large.
            if !out.is_empty() && size > bytes_left {
                break;
            }
            bytes_left = bytes_left.saturating_sub(size);
            out.push(entry.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index < self.base_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        self.term_at(index).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> Result<pb::Snapshot> {
        match &self.snapshot {
            // The recipient would discard a snapshot from before it became a member.
            Some(snapshot)
                if snapshot.index >= request_index
                    && snapshot.index >= self.base_index
                    && snapshot.conf.contains(to) =>
            {
                Ok(convert::snapshot_to_pb(snapshot))
            }
            _ => {
                self.wanted.set(true);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

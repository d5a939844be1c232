//! The Raft log on disk. Acknowledged writes survive a crash at any byte, and damage is reported, never guessed around.
//!
//! The log is a series of files, called segments, each numbered by its *epoch*. Segments hold records sealed
//! (encrypted and authenticated) with the log key: first the voters, then the hard state and entries of each `Ready`.
//! A snapshot replaces earlier entries, and segments older than the retention are deleted.
//!
//! A write is durable when [`Log::append`] returns. After a disk error the log refuses all calls, and the manager must
//! exit (P11 in docs/design/testing.md).
//!
//! A full disk is the exception: it stops writes, and the manager continues when there is room.
//!
//! The last two snapshots are kept. If the newest one is damaged, the log starts from the one before it, provided that
//! it has every entry between the two. Any other damage is refused with an error that names the place.

mod disk;
mod fold;
mod seal;
mod segment;
mod snapshot;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    sync::Arc,
};

use netd_util::fault_injection::{self, Mutant};

use crate::peer::{Conf, Entry, HardState, Snapshot, Start};
pub use disk::Disk;
use fold::{Fold, Record};
use seal::Sealer;
use segment::SegmentEntry;

const MIN_SEGMENT_LEN: u64 = 4096;

/// Settings of a [`Log`].
#[derive(Debug, Clone)]
pub struct Options {
    /// Segment size in bytes, at least 4096. A larger record gets a larger segment. Default 16 MiB.
    pub segment: u64,
    /// Snapshots kept. At least 1, default 2.
    pub snapshots: usize,
    /// The Raft id to record in a new log, from 1. An existing log has its own. Default 0: unknown.
    pub owner: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            segment: 16 << 20,
            snapshots: 2,
            owner: 0,
        }
    }
}

/// Why the log could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An I/O error. The write may or may not have reached the disk.
    #[error("cannot {what} {name} of the log: {source}; hint: check the disk (dmesg), then start netd again")]
    Io {
        /// The operation that failed.
        what: &'static str,
        name: String,
        source: io::Error,
    },
    /// There is a log already.
    #[error("there is a log already; try: netctl status")]
    Exists,
    /// Written by a newer netd.
    #[error(
        "{name} has format {format}, this netd knows {}; nothing was changed; hint: the netd that wrote it",
        segment::FORMAT
    )]
    Newer { name: String, format: u32 },
    /// Acknowledged data is corrupt or missing.
    #[error(
        "{name} is damaged at octet {at}: {why}; nothing was changed; hint: check the disk (dmesg); if no other manager is left, move the state directory aside, start netd, and go back to a backup: netctl cluster restore FILE"
    )]
    Damaged { name: String, at: usize, why: &'static str },
    /// Intact, but sealed with another key.
    #[error("{name} was sealed with another key; hint: the state folder's own log key")]
    WrongKey { name: String },
    /// An earlier write failed, so the disk's content is unknown.
    #[error("an earlier write to the log failed, so no further writes are acknowledged; hint: start netd again")]
    Broken,
    /// The disk is full. Nothing was written, and the same call may be made again.
    #[error("there is no space for {name} of the log: the disk is full; hint: free some space")]
    Full { name: String },
    /// A record or snapshot exceeds the format's limit.
    #[error("{0} bytes exceed the size limit of a log record; hint: smaller changes")]
    TooLong(usize),
}

#[derive(Debug)]
struct Segment {
    epoch: u64,
    len: u64,
    /// Highest index of an entry in it; 0: none.
    last_index: u64,
}

/// The log of one manager.
pub struct Log<D> {
    disk: D,
    sealer: Sealer,
    options: Options,
    /// Oldest first; the last is written to.
    segments: VecDeque<Segment>,
    /// Indices of the snapshots on disk, oldest first.
    snapshots: Vec<u64>,
    /// Offset of the next record in the last segment.
    write_offset: u64,
    /// Sequence number of the next record. It continues across segments.
    seq: u64,
    /// The newest hard state. A change of only the commit index may not be written yet.
    hard: HardState,
    /// Whether a disk operation has failed, after which all writes are refused.
    broken: bool,
}

/// The result of [`Log::open`].
#[derive(Debug, Clone, Default)]
pub struct Recovered {
    /// The input for `RaftPeer::new`.
    pub start: Start,
    /// Bytes discarded from a torn write, which was never acknowledged.
    pub cut: u64,
    /// The Raft id of the log's owner; 0 if unknown.
    pub owner: u64,
    /// The file name of a damaged snapshot, whose content `start` has from an older snapshot and the entries since.
    pub damaged_snapshot: Option<String>,
}

impl<D: Disk> Log<D> {
    /// Creates a log whose first record lists the voters. `seed` is fresh entropy for nonces.
    pub fn create(disk: D, key: &[u8; 32], seed: [u8; 32], options: Options, conf: &Conf) -> Result<Log<D>, LogError> {
        let mut log = Log::new(disk, key, seed, options)?;
        let names = log.disk.list().map_err(io_error("list", "the folder"))?;
        if names.iter().any(|name| segment::epoch_of(name).is_some()) {
            return Err(LogError::Exists);
        }

        // Written atomically with the segment, so that a crash never leaves a log without voters.
        let boot = Record::Boot { conf: conf.clone() };
        let bytes = log.encode_record(1, &boot)?;
        log.rotate(bytes)?;
        log.seq += 1;
        Ok(log)
    }

    /// Opens the log and discards a torn last write. Returns `None` if there is no log.
    pub fn open(
        disk: D,
        key: &[u8; 32],
        seed: [u8; 32],
        options: Options,
    ) -> Result<Option<(Log<D>, Recovered)>, LogError> {
        let mut log = Log::new(disk, key, seed, options)?;
        let names = log.disk.list().map_err(io_error("list", "the folder"))?;
        let mut epochs: Vec<u64> = names.iter().filter_map(|name| segment::epoch_of(name)).collect();
        epochs.sort_unstable();
        log.snapshots = names.iter().filter_map(|name| snapshot::index_of(name)).collect();
        log.snapshots.sort_unstable();

        if epochs.is_empty() {
            return match log.snapshots.last() {
                None => Ok(None),
                Some(index) => Err(LogError::Damaged {
                    name: snapshot::name(*index),
                    at: 0,
                    why: "the snapshot exists, but the log has no segments",
                }),
            };
        }

        let mut fold = Fold::default();
        // Only the last segment may end in a torn write, so its count is the total.
        let mut cut = 0;
        for (position, epoch) in epochs.iter().enumerate() {
            let is_last = position + 1 == epochs.len();
            cut = log.recover_segment(*epoch, is_last, &mut fold)?;
        }
        let (newest, damaged_snapshot) = match log.read_newest_snapshot() {
            Err(damage @ LogError::Damaged { .. }) => log.fall_back_to_older_snapshot(&fold, damage)?,
            newest => (newest?, None),
        };

        log.hard = fold.hard;
        let torn_install = newest
            .as_ref()
            .filter(|snapshot| snapshot.index > fold.last_index())
            .map(|snapshot| (snapshot.index, snapshot.term));
        let start = fold.finish(newest).map_err(|why| LogError::Damaged {
            name: segment::name(epochs[0]),
            at: segment::HEAD,
            why,
        })?;
        if let Some((index, term)) = torn_install {
            // A crash came between writing a leader's snapshot and its `Installed` record.
            let hard = log.hard;
            log.write(&Record::Installed { hard, index, term }, index)?;
        }

        let recovered = Recovered {
            start,
            cut,
            owner: log.options.owner,
            damaged_snapshot,
        };
        Ok(Some((log, recovered)))
    }

    /// Deletes the newest snapshot, which is damaged. Returns the one before it, and the name of the deleted file.
    ///
    /// Fails with `damage`, and deletes nothing, unless the log has all entries between the two. It lacks them if the
    /// newest one came from a leader or a backup.
    fn fall_back_to_older_snapshot(
        &mut self,
        fold: &Fold,
        damage: LogError,
    ) -> Result<(Option<Arc<Snapshot>>, Option<String>), LogError> {
        let Some(damaged_index) = self.snapshots.pop() else {
            return Err(damage);
        };
        let older = match self.read_newest_snapshot() {
            Ok(older) if fold.continues(older.as_deref(), damaged_index) => older,
            _ => return Err(damage),
        };

        // If the file stayed, it would count as the fallback of the next snapshot, and displace the sound one.
        let name = snapshot::name(damaged_index);
        self.disk.remove(&name).map_err(io_error("delete", &name))?;
        Ok((older, Some(name)))
    }

    fn read_newest_snapshot(&self) -> Result<Option<Arc<Snapshot>>, LogError> {
        let Some(index) = self.snapshots.last() else {
            return Ok(None);
        };
        let name = snapshot::name(*index);
        let bytes = self.disk.read(&name).map_err(io_error("read", &name))?;
        Ok(Some(Arc::new(snapshot::decode(&name, &bytes, &self.sealer)?)))
    }

    fn new(disk: D, key: &[u8; 32], seed: [u8; 32], options: Options) -> Result<Log<D>, LogError> {
        let sealer = Sealer::new(key, seed).ok_or(LogError::WrongKey { name: "the log".into() })?;
        Ok(Log {
            disk,
            sealer,
            options,
            segments: VecDeque::new(),
            snapshots: Vec::new(),
            write_offset: 0,
            seq: 0,
            hard: HardState::default(),
            broken: false,
        })
    }

    /// Durably writes a `Ready`. Writes nothing without entries or `must_sync`: a commit index may be lost, and goes
    /// with the next record.
    pub fn append(&mut self, hard: Option<HardState>, entries: &[Entry], must_sync: bool) -> Result<(), LogError> {
        if self.broken {
            return Err(LogError::Broken);
        }
        self.hard = hard.unwrap_or(self.hard);
        if !must_sync && entries.is_empty() {
            return Ok(());
        }

        let record = Record::Batch {
            hard: self.hard,
            entries: entries.to_vec(),
        };
        self.write(&record, entries.last().map_or(0, |e| e.index))
    }

    /// Writes a snapshot made here; durable when it returns. Older ones beyond the setting are deleted.
    pub fn save(&mut self, snapshot: &Snapshot) -> Result<(), LogError> {
        if self.broken {
            return Err(LogError::Broken);
        }

        let bytes = snapshot::encode(snapshot, &mut self.sealer).ok_or(LogError::TooLong(snapshot.data.len()))?;
        let name = snapshot::name(snapshot.index);
        self.create_file(&name, &bytes, bytes.len() as u64)?;
        self.snapshots.retain(|i| *i != snapshot.index);
        self.snapshots.push(snapshot.index);
        self.snapshots.sort_unstable();

        let surplus = self.snapshots.len().saturating_sub(self.options.snapshots.max(1));
        for index in self.snapshots.drain(..surplus).collect::<Vec<_>>() {
            let name = snapshot::name(index);
            let removed = self.disk.remove(&name);
            self.break_on_error("delete", &name, removed)?;
        }
        Ok(())
    }

    /// Writes a leader's snapshot, which replaces the log; durable when it returns.
    pub fn install(&mut self, snapshot: &Snapshot, hard: Option<HardState>) -> Result<(), LogError> {
        self.save(snapshot)?;
        self.hard = hard.unwrap_or(self.hard);
        self.hard.commit = self.hard.commit.max(snapshot.index);
        let record = Record::Installed {
            hard: self.hard,
            index: snapshot.index,
            term: snapshot.term,
        };
        self.write(&record, snapshot.index)
    }

    /// Deletes the segments with no entry after `index`. A snapshot must cover `index`.
    pub fn compact(&mut self, index: u64) -> Result<(), LogError> {
        if self.broken {
            return Err(LogError::Broken);
        }

        // Keep the entries after the oldest snapshot, which is the fallback if the newest is damaged.
        let Some(oldest) = self.snapshots.first() else {
            return Ok(());
        };
        let index = index.min(*oldest);

        while self.segments.len() > 1
            && let Some(oldest) = self.segments.front().filter(|segment| segment.last_index <= index)
        {
            let name = segment::name(oldest.epoch);
            let removed = self.disk.remove(&name);
            self.break_on_error("delete", &name, removed)?;
            self.segments.pop_front();
        }
        Ok(())
    }

    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Total size of the segments, in bytes.
    pub fn size(&self) -> u64 {
        self.segments.iter().map(|segment| segment.len).sum()
    }

    /// Encodes a record for the segment `epoch`.
    fn encode_record(&mut self, epoch: u64, record: &Record) -> Result<Vec<u8>, LogError> {
        let plain = postcard::to_allocvec(record).map_err(|_| LogError::TooLong(usize::MAX))?;
        self.sealer
            .seal(&segment::aad(epoch, self.seq), &plain)
            .and_then(|sealed| segment::encode(epoch, self.seq, &sealed))
            .ok_or(LogError::TooLong(plain.len()))
    }

    /// Durably appends a record, in a new segment if it does not fit. `last_index` is the highest index that it covers.
    fn write(&mut self, record: &Record, last_index: u64) -> Result<(), LogError> {
        let active = self.segments.back().ok_or(LogError::Broken)?;
        let mut epoch = active.epoch;
        let segment_len = active.len;

        let mut bytes = self.encode_record(epoch, record)?;
        if self.write_offset + bytes.len() as u64 > segment_len {
            // The seal is bound to the segment, so seal the record again for the next one.
            epoch += 1;
            bytes = self.encode_record(epoch, record)?;
            self.rotate(bytes)?;
        } else {
            let name = segment::name(epoch);
            let written = self.disk.write(&name, self.write_offset, &bytes);
            self.break_on_error("write", &name, written)?;
            if !fault_injection::on(Mutant::SkipFsync) {
                let synced = self.disk.sync(&name);
                self.break_on_error("make durable", &name, synced)?;
            }
            self.write_offset += bytes.len() as u64;
        }

        if let Some(active) = self.segments.back_mut() {
            active.last_index = active.last_index.max(last_index);
        }
        self.seq += 1;
        Ok(())
    }

    /// Begins a new segment that holds a first record; durable when it returns.
    fn rotate(&mut self, first_record: Vec<u8>) -> Result<(), LogError> {
        let epoch = self.segments.back().map_or(0, |segment| segment.epoch) + 1;
        let head = segment::Head {
            epoch,
            first_seq: self.seq,
            owner: self.options.owner,
        };
        let mut bytes = head.encode().to_vec();
        bytes.extend(first_record);

        let len = self.options.segment.max(MIN_SEGMENT_LEN).max(bytes.len() as u64);
        let name = segment::name(epoch);
        self.create_file(&name, &bytes, len)?;

        self.sealer.renew();
        self.segments.push_back(Segment {
            epoch,
            len,
            last_index: 0,
        });
        self.write_offset = bytes.len() as u64;
        Ok(())
    }

    /// Creates a file of `len` bytes that starts with `content`.
    ///
    /// A full disk does not break the log: creation is atomic, so the caller may retry. No other operation needs
    /// new space, because records go to preallocated segments.
    fn create_file(&mut self, name: &str, content: &[u8], len: u64) -> Result<(), LogError> {
        match self.disk.create(name, content, len) {
            Err(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Err(LogError::Full { name: name.into() })
            }
            created => self.break_on_error("make", name, created),
        }
    }

    /// Converts a disk result. An error leaves the disk's content unknown, so it breaks the log permanently.
    fn break_on_error<T>(&mut self, what: &'static str, name: &str, result: io::Result<T>) -> Result<T, LogError> {
        result.map_err(|e| {
            self.broken = true;
            io_error(what, name)(e)
        })
    }

    /// Replays a segment's records into `fold`, and makes it the active segment. Call it for each, oldest first.
    ///
    /// Erases a torn write at the end of the last segment, and returns the number of bytes erased.
    fn recover_segment(&mut self, epoch: u64, is_last: bool, fold: &mut Fold) -> Result<u64, LogError> {
        let name = segment::name(epoch);
        let damaged = |at, why| LogError::Damaged {
            name: name.clone(),
            at,
            why,
        };

        let bytes = self.disk.read(&name).map_err(io_error("read", &name))?;
        let head = segment::Head::decode(&bytes).map_err(|e| match e {
            segment::BadHead::Newer(format) => LogError::Newer {
                name: name.clone(),
                format,
            },
            segment::BadHead::Damaged => damaged(0, "its header does not match its checksum"),
        })?;
        if head.epoch != epoch {
            return Err(damaged(0, "its segment number does not match its file name"));
        }
        if self.segments.is_empty() {
            // Compaction may have deleted earlier segments, so the oldest one may begin at any sequence number.
            self.seq = head.first_seq;
            self.options.owner = head.owner;
        } else if head.owner != self.options.owner {
            return Err(damaged(0, "it belongs to another manager"));
        } else if head.first_seq != self.seq {
            return Err(damaged(0, "records before it are missing"));
        }

        let mut at = segment::HEAD;
        let mut last_index = 0;
        loop {
            match segment::read_record(&bytes, epoch, self.seq, at) {
                SegmentEntry::Record(sealed, next) => {
                    let plain = self
                        .sealer
                        .open(&segment::aad(epoch, self.seq), sealed)
                        .ok_or_else(|| LogError::WrongKey { name: name.clone() })?;
                    let record: Record =
                        postcard::from_bytes(&plain).map_err(|_| damaged(at, "a record cannot be read"))?;
                    let index = fold.add(record).map_err(|why| damaged(at, why))?;
                    last_index = last_index.max(index);
                    self.seq += 1;
                    at = next;
                }
                SegmentEntry::Damaged(why) => return Err(damaged(at, why)),
                SegmentEntry::End => break,
            }
        }

        let used_len = segment::used_len(&bytes).max(at);
        if used_len > at {
            if !is_last {
                return Err(damaged(at, "a record is torn, but later segments exist"));
            }
            self.erase_torn_record(&name, at, used_len)?;
        }

        self.segments.push_back(Segment {
            epoch,
            len: bytes.len() as u64,
            last_index,
        });
        self.write_offset = at as u64;
        Ok((used_len - at) as u64)
    }

    /// Zeroes the bytes `start..end` of a segment.
    fn erase_torn_record(&mut self, name: &str, start: usize, end: usize) -> Result<(), LogError> {
        // Zero the body before the header, so that an interrupted cleanup still looks like a torn write.
        let body_start = (start + segment::RECORD_HEAD).min(end);
        for range in [body_start..end, start..body_start] {
            let written = self.disk.write(name, range.start as u64, &vec![0; range.len()]);
            self.break_on_error("cut", name, written)?;
            let synced = self.disk.sync(name);
            self.break_on_error("make durable", name, synced)?;
        }
        Ok(())
    }
}

fn io_error(what: &'static str, name: &str) -> impl FnOnce(io::Error) -> LogError {
    let name = name.to_owned();
    move |source| LogError::Io { what, name, source }
}

//! A BPF map with a copy in user space, so that only differences are written.

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use super::{BpfError, batch, sys::Plain};

fn is_full(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::E2BIG | libc::ENOSPC))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncCount {
    pub added: usize,
    pub changed: usize,
    pub removed: usize,
}

impl SyncCount {
    pub fn writes(&self) -> u64 {
        (self.added + self.changed + self.removed) as u64
    }

    pub fn is_empty(&self) -> bool {
        *self == SyncCount::default()
    }
}

/// A map that only user space writes, and its last known contents.
///
/// In an array, a cell of zeros counts as absent.
#[derive(Debug)]
pub struct MirroredMap<K, V> {
    name: &'static str,
    fd: OwnedFd,
    array: bool,
    mirror: BTreeMap<K, V>,
    /// A write failed midway, so the map must be reread before the next diff.
    stale: bool,
}

impl<K: Plain + Ord + Default, V: Plain + Eq + Default> MirroredMap<K, V> {
    pub(super) fn open(name: &'static str, fd: OwnedFd, array: bool) -> Result<Self, BpfError> {
        let mut table = MirroredMap {
            name,
            fd,
            array,
            mirror: BTreeMap::new(),
            stale: true,
        };
        table.refresh()?;
        Ok(table)
    }

    /// The contents as last read or written.
    pub fn get_all(&self) -> &BTreeMap<K, V> {
        &self.mirror
    }

    /// Rereads the map. Returns whether it differed from the mirror.
    pub fn refresh(&mut self) -> Result<bool, BpfError> {
        let mut seen = BTreeMap::new();
        let array = self.array;
        batch::read_all(self.fd.as_fd(), |k: K, v: V| {
            if !array || v != V::default() {
                seen.insert(k, v);
            }
        })
        .map_err(self.error("read"))?;
        let differs = seen != self.mirror;
        self.mirror = seen;
        self.stale = false;
        Ok(differs)
    }

    /// Makes the map equal to `want`, writing before it deletes. After an error, partial writes stay and the next call
    /// rereads the map.
    pub fn sync(&mut self, want: &BTreeMap<K, V>) -> Result<SyncCount, BpfError> {
        if self.stale {
            self.refresh()?;
        }
        let mut count = SyncCount::default();
        let (mut keys, mut values) = (Vec::new(), Vec::new());
        for (k, v) in want {
            // A wanted cell of zeros is an absent one.
            if self.array && *v == V::default() {
                continue;
            }
            match self.mirror.get(k) {
                Some(there) if there == v => continue,
                Some(_) => count.changed += 1,
                None => count.added += 1,
            }
            keys.push(*k);
            values.push(*v);
        }
        let array = self.array;
        let gone: Vec<K> = self
            .mirror
            .keys()
            .filter(|k| want.get(k).is_none_or(|v| array && *v == V::default()))
            .copied()
            .collect();
        count.removed = gone.len();
        match self.put(&keys, &values, "write") {
            // The map is full: delete first to make room.
            Err(BpfError::Map { source, .. }) if !gone.is_empty() && is_full(&source) => {
                self.take(&gone)?;
                self.put(&keys, &values, "write")?;
            }
            outcome => {
                outcome?;
                self.take(&gone)?;
            }
        }
        Ok(count)
    }

    /// Adds the missing entries of `want`, and leaves existing ones unchanged.
    pub fn add(&mut self, want: &BTreeMap<K, V>) -> Result<SyncCount, BpfError> {
        if self.stale {
            self.refresh()?;
        }
        let mut all = self.mirror.clone();
        for (k, v) in want {
            all.entry(*k).or_insert(*v);
        }
        self.sync(&all)
    }

    /// Replaces the entries `before` by those `after`, and leaves all others. Returns the number of writes.
    pub fn replace(&mut self, before: &BTreeMap<K, V>, after: &BTreeMap<K, V>) -> Result<u64, BpfError> {
        let mut writes = 0;
        for (key, value) in after.iter().filter(|(key, value)| before.get(key) != Some(value)) {
            writes += u64::from(self.upsert(*key, *value)?);
        }
        for key in before.keys().filter(|key| !after.contains_key(key)) {
            writes += u64::from(self.remove(key)?);
        }
        Ok(writes)
    }

    /// Returns false if the entry already had this value.
    pub fn upsert(&mut self, key: K, value: V) -> Result<bool, BpfError> {
        if self.stale {
            self.refresh()?;
        }
        if self.mirror.get(&key) == Some(&value) {
            return Ok(false);
        }
        self.put(&[key], &[value], "write")?;
        Ok(true)
    }

    /// Returns false if the entry did not exist.
    pub fn remove(&mut self, key: &K) -> Result<bool, BpfError> {
        if self.stale {
            self.refresh()?;
        }
        if !self.mirror.contains_key(key) {
            return Ok(false);
        }
        self.take(&[*key])?;
        Ok(true)
    }

    fn put(&mut self, keys: &[K], values: &[V], what: &'static str) -> Result<(), BpfError> {
        let (done, outcome) = batch::update_all(self.fd.as_fd(), keys, values);
        if done > 0 {
            tracing::debug!(map = self.name, entries = done, "written");
        }
        self.mirror
            .extend(keys.iter().copied().zip(values.iter().copied()).take(done));
        self.stale = outcome.is_err();
        outcome.map_err(self.error(what))
    }

    fn take(&mut self, keys: &[K]) -> Result<(), BpfError> {
        if !keys.is_empty() {
            tracing::debug!(map = self.name, entries = keys.len(), "deleting");
        }
        let (done, outcome) = if self.array {
            let zeros = vec![V::default(); keys.len()];
            batch::update_all(self.fd.as_fd(), keys, &zeros)
        } else {
            batch::delete_all(self.fd.as_fd(), keys)
        };
        for k in keys.iter().take(done) {
            self.mirror.remove(k);
        }
        self.stale |= outcome.is_err();
        outcome.map_err(self.error("delete"))
    }

    fn error(&self, what: &'static str) -> impl Fn(io::Error) -> BpfError + use<K, V> {
        let map = self.name;
        move |source| BpfError::Map { map, what, source }
    }
}

//! A BPF map with a copy in user space, so that only differences are written.

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use super::{BpfError, batch, sys::Plain, table_array::GrowingTable};
use crate::Extent;

/// How many entries a [`MirroredMap::sync`] has added, changed and removed.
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

/// Where the kernel has the entries of a [`MirroredMap`].
#[derive(Debug)]
enum Storage {
    /// A hash map or a trie.
    Keyed(OwnedFd),
    Array(OwnedFd),
    Growing(GrowingTable),
}

/// A map that only user space writes, and its last known contents.
///
/// In an array, a cell of zeros counts as absent.
#[derive(Debug)]
pub struct MirroredMap<K, V> {
    name: &'static str,
    storage: Storage,
    mirror: BTreeMap<K, V>,
    /// A write failed midway, so the map must be reread before the next diff.
    stale: bool,
}

impl<K: Plain + Ord + Default, V: Plain + Eq + Default> MirroredMap<K, V> {
    /// Reads the hash map or trie `fd`. `name` names it in errors and logs.
    pub(super) fn open(name: &'static str, fd: OwnedFd) -> Result<Self, BpfError> {
        Self::load(name, Storage::Keyed(fd))
    }

    /// Like [`MirroredMap::open`], for an array.
    pub(super) fn open_array(name: &'static str, fd: OwnedFd) -> Result<Self, BpfError> {
        Self::load(name, Storage::Array(fd))
    }

    /// Like [`MirroredMap::open`], for a hash map that grows with its entries.
    pub(super) fn open_growing(name: &'static str, table: GrowingTable) -> Result<Self, BpfError> {
        Self::load(name, Storage::Growing(table))
    }

    fn load(name: &'static str, storage: Storage) -> Result<Self, BpfError> {
        let mut table = MirroredMap {
            name,
            storage,
            mirror: BTreeMap::new(),
            stale: true,
        };
        table.refresh()?;
        Ok(table)
    }

    fn fd(&self) -> BorrowedFd<'_> {
        match &self.storage {
            Storage::Keyed(fd) | Storage::Array(fd) => fd.as_fd(),
            Storage::Growing(table) => table.fd().as_fd(),
        }
    }

    fn is_array(&self) -> bool {
        matches!(self.storage, Storage::Array(_))
    }

    /// The contents as last read or written.
    pub fn get_all(&self) -> &BTreeMap<K, V> {
        &self.mirror
    }

    /// Rereads the map. Returns whether it differed from the mirror.
    pub fn refresh(&mut self) -> Result<bool, BpfError> {
        let mut entries = BTreeMap::new();
        batch::read_all(self.fd(), |key: K, value: V| {
            if !self.is_vacant(&value) {
                entries.insert(key, value);
            }
        })
        .map_err(self.error("read"))?;

        let differs = entries != self.mirror;
        self.mirror = entries;
        self.stale = false;
        Ok(differs)
    }

    /// Rereads the value of one key.
    pub(super) fn refresh_key(&mut self, key: K) -> Result<(), BpfError> {
        let value = super::sys::lookup(self.fd(), &key).map_err(self.error("read"))?;
        match value.filter(|value| !self.is_vacant(value)) {
            Some(value) => self.mirror.insert(key, value),
            None => self.mirror.remove(&key),
        };
        Ok(())
    }

    fn refresh_if_stale(&mut self) -> Result<(), BpfError> {
        if self.stale {
            self.refresh()?;
        }
        Ok(())
    }

    /// Whether `value` stands for no entry. An array's cells cannot be deleted, so they are zeroed instead.
    fn is_vacant(&self, value: &V) -> bool {
        self.is_array() && *value == V::default()
    }

    /// Makes the map equal to `wanted`, writing before it deletes. After an error, partial writes stay and the
    /// next call rereads the map.
    pub fn sync(&mut self, wanted: &BTreeMap<K, V>) -> Result<SyncCount, BpfError> {
        self.refresh_if_stale()?;

        let mut count = SyncCount::default();
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for (key, value) in wanted {
            if self.is_vacant(value) {
                continue;
            }
            match self.mirror.get(key) {
                Some(current) if current == value => continue,
                Some(_) => count.changed += 1,
                None => count.added += 1,
            }
            keys.push(*key);
            values.push(*value);
        }

        let obsolete: Vec<K> = self
            .mirror
            .keys()
            .filter(|key| wanted.get(key).is_none_or(|value| self.is_vacant(value)))
            .copied()
            .collect();
        count.removed = obsolete.len();

        match self.write_entries(&keys, &values) {
            // The map is full: delete first to make room.
            Err(e) if !obsolete.is_empty() && e.full_map().is_some() => {
                self.delete_entries(&obsolete)?;
                self.write_entries(&keys, &values)?;
            }
            outcome => {
                outcome?;
                self.delete_entries(&obsolete)?;
            }
        }
        Ok(count)
    }

    /// Adds the missing entries of `wanted`, and leaves existing ones unchanged.
    pub fn add(&mut self, wanted: &BTreeMap<K, V>) -> Result<SyncCount, BpfError> {
        self.refresh_if_stale()?;
        let mut merged = self.mirror.clone();
        for (key, value) in wanted {
            merged.entry(*key).or_insert(*value);
        }
        self.sync(&merged)
    }

    /// Calls [`Self::sync`] or [`Self::add`], as `extent` says. Returns the number of writes.
    pub fn write(&mut self, wanted: &BTreeMap<K, V>, extent: Extent) -> Result<u64, BpfError> {
        let count = match extent {
            Extent::All => self.sync(wanted)?,
            Extent::Additions => self.add(wanted)?,
        };
        Ok(count.writes())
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

    /// Inserts or updates an entry. Returns false if it already had this value.
    pub fn upsert(&mut self, key: K, value: V) -> Result<bool, BpfError> {
        self.refresh_if_stale()?;
        if self.mirror.get(&key) == Some(&value) {
            return Ok(false);
        }
        self.write_entries(&[key], &[value])?;
        Ok(true)
    }

    /// Removes an entry. Returns false if it did not exist.
    pub fn remove(&mut self, key: &K) -> Result<bool, BpfError> {
        self.refresh_if_stale()?;
        if !self.mirror.contains_key(key) {
            return Ok(false);
        }
        self.delete_entries(&[*key])?;
        Ok(true)
    }

    fn write_entries(&mut self, keys: &[K], values: &[V]) -> Result<(), BpfError> {
        let growth_error = self.error("enlarge the table");
        if let Storage::Growing(table) = &mut self.storage {
            let added = keys.iter().filter(|key| !self.mirror.contains_key(key)).count();
            table.reserve(self.mirror.len() + added).map_err(growth_error)?;
        }

        let (done, outcome) = batch::update_all(self.fd(), keys, values);
        if done > 0 {
            tracing::debug!(map = self.name, entries = done, "written");
        }
        self.mirror
            .extend(keys.iter().copied().zip(values.iter().copied()).take(done));
        self.stale = outcome.is_err();
        outcome.map_err(self.error("write"))
    }

    fn delete_entries(&mut self, keys: &[K]) -> Result<(), BpfError> {
        if !keys.is_empty() {
            tracing::debug!(map = self.name, entries = keys.len(), "deleting");
        }
        let (done, outcome) = if self.is_array() {
            let zeros = vec![V::default(); keys.len()];
            batch::update_all(self.fd(), keys, &zeros)
        } else {
            batch::delete_all(self.fd(), keys)
        };

        for key in keys.iter().take(done) {
            self.mirror.remove(key);
        }
        self.stale |= outcome.is_err();
        outcome.map_err(self.error("delete"))
    }

    fn error(&self, what: &'static str) -> impl Fn(io::Error) -> BpfError + use<K, V> {
        let map = self.name;
        move |source| BpfError::Map { map, what, source }
    }
}

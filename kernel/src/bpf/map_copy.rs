//! Copies entries between two maps with the same key type, when an upgrade or a resize replaces a map.
//!
//! If the value sizes differ, each value is truncated or padded with zeros.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use super::{
    batch::Entries,
    sys::{self, Shape},
};

const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_MAP_TYPE_PERCPU_ARRAY: u32 = 6;
const BPF_NOEXIST: u64 = 1;

/// A map whose layout is known only at run time, because another build of netd may have created it.
#[derive(Debug)]
pub(super) struct UntypedMap {
    pub(super) fd: OwnedFd,
    pub(super) shape: Shape,
}

impl UntypedMap {
    /// Opens a pinned map. Returns `None` if nothing is pinned there.
    pub(super) fn open(pin: &Path) -> io::Result<Option<UntypedMap>> {
        let fd = match sys::open_pin(pin) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            fd => fd?,
        };
        UntypedMap::from_fd(fd).map(Some)
    }

    pub(super) fn from_fd(fd: OwnedFd) -> io::Result<UntypedMap> {
        let shape = sys::shape(fd.as_fd())?;
        Ok(UntypedMap { fd, shape })
    }

    /// Gives access to the entries as bytes. Returns `None` for a per-CPU map.
    pub(super) fn entries(&self) -> Option<Entries<'_>> {
        if self.shape.kind == BPF_MAP_TYPE_PERCPU_ARRAY {
            return None;
        }
        Some(Entries {
            map: self.fd.as_fd(),
            key: self.shape.key as usize,
            value: self.shape.value as usize,
        })
    }

    /// Copies all entries into the empty map `to`. Per-CPU counters are not copied. Of an array, elements that
    /// are zero or lie beyond the end of `to` are skipped.
    pub(super) fn copy_to(&self, to: &UntypedMap) -> io::Result<()> {
        let Some((source, target)) = self.entries().zip(to.entries()) else {
            return Ok(());
        };

        let is_array = self.shape.kind == BPF_MAP_TYPE_ARRAY;
        let mut keys = Vec::new();
        let mut values = Vec::new();
        source.read(|key, value| {
            let cell = key.first_chunk().map_or(0, |cell| u32::from_ne_bytes(*cell));
            if !is_array || (cell < to.shape.entries && value.iter().any(|byte| *byte != 0)) {
                keys.extend_from_slice(key);
                values.extend(resize_value(value, target.value));
            }
        })?;
        let (_, outcome) = target.write(&keys, &values);
        outcome
    }

    /// Adds the flows that `to`, a map in use, lacks. If `to` is the smaller map, fills at most three quarters
    /// of it, or the copies would evict its active flows.
    pub(super) fn merge_into(&self, to: &UntypedMap) -> io::Result<()> {
        let Some((source, target)) = self.entries().zip(to.entries()) else {
            return Ok(());
        };

        let mut room = if to.shape.entries < self.shape.entries {
            to.shape.entries / 4 * 3
        } else {
            u32::MAX
        };
        let mut outcome = Ok(());
        source.read(|key, value| {
            if room > 0 && outcome.is_ok() {
                room -= 1;
                outcome = match target.write_one(key, &Vec::from_iter(resize_value(value, target.value)), BPF_NOEXIST) {
                    Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                    written => written,
                };
            }
        })?;
        outcome
    }
}

fn resize_value(value: &[u8], len: usize) -> impl Iterator<Item = u8> {
    value.iter().copied().chain(std::iter::repeat(0)).take(len)
}

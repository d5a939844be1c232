//! Copies entries between two maps with equal keys. A value loses its end, or gets zeros there.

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

/// A map of any build.
pub(super) struct UntypedMap {
    pub(super) fd: OwnedFd,
    pub(super) shape: Shape,
}

impl UntypedMap {
    /// Returns `None` if nothing is pinned there.
    pub(super) fn open(pin: &Path) -> io::Result<Option<UntypedMap>> {
        let fd = match sys::get(pin) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            fd => fd?,
        };
        let shape = sys::shape(fd.as_fd())?;
        Ok(Some(UntypedMap { fd, shape }))
    }

    /// Returns `None` for a map with a value for each CPU.
    pub(super) fn entries(&self) -> Option<Entries<'_>> {
        (self.shape.kind != BPF_MAP_TYPE_PERCPU_ARRAY).then(|| Entries {
            map: self.fd.as_fd(),
            key: self.shape.key as usize,
            value: self.shape.value as usize,
        })
    }

    /// Fills an empty map. Counters per CPU start anew, and an array drops the cells beyond its end.
    pub(super) fn copy_to(&self, to: &UntypedMap) -> io::Result<()> {
        let Some((source, target)) = self.entries().zip(to.entries()) else {
            return Ok(());
        };
        let is_array = self.shape.kind == BPF_MAP_TYPE_ARRAY;
        let (mut keys, mut values) = (Vec::new(), Vec::new());
        source.read(|key, value| {
            let cell = key.first_chunk().map_or(0, |cell| u32::from_ne_bytes(*cell));
            if !is_array || (cell < to.shape.entries && value.iter().any(|byte| *byte != 0)) {
                keys.extend_from_slice(key);
                values.extend(fitted(value, target.value));
            }
        })?;
        target.write(&keys, &values).1
    }

    /// Adds the flows that a map in use lacks. Leaves a quarter of it free, or the rest would evict its active flows.
    pub(super) fn merge_into(&self, to: &UntypedMap) -> io::Result<()> {
        let Some((source, target)) = self.entries().zip(to.entries()) else {
            return Ok(());
        };
        let mut room = match to.shape.entries < self.shape.entries {
            true => to.shape.entries / 4 * 3,
            false => u32::MAX,
        };
        let mut outcome = Ok(());
        source.read(|key, value| {
            if room > 0 && outcome.is_ok() {
                room -= 1;
                outcome = match target.write_one(key, &Vec::from_iter(fitted(value, target.value)), BPF_NOEXIST) {
                    Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                    written => written,
                };
            }
        })?;
        outcome
    }
}

fn fitted(value: &[u8], len: usize) -> impl Iterator<Item = u8> {
    value.iter().copied().chain(std::iter::repeat(0)).take(len)
}

//! Reads, writes and deletes many entries of a map with few system calls.
//!
//! Not every map type supports the batch commands of bpf(2), so each operation falls back to one call per
//! entry. [`Entries`] works on bytes, and the free functions on typed keys and values.

use std::{
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use super::sys::{
    ENOTSUPP, Element, MAP_LOOKUP_ELEM, MAP_UPDATE_ELEM, Plain, addr, bpf, delete, raw, retry_allocation,
};
use super::{BpfError, error::map_error};

const MAP_GET_NEXT_KEY: libc::c_int = 4;
const MAP_LOOKUP_BATCH: libc::c_int = 24;
const MAP_UPDATE_BATCH: libc::c_int = 26;
const MAP_DELETE_BATCH: libc::c_int = 27;

/// The `batch` member of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct BatchAttr {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// Entries per batch.
const BATCH_SIZE: usize = 4096;
/// Entries per batch for a sample of buckets. Samples are frequent and mostly empty, so clearing large buffers would be
/// their main cost.
const SAMPLE_BATCH_SIZE: usize = 128;

/// Whether the error means that the map does not support batches.
fn is_batch_unsupported(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(ENOTSUPP | libc::EOPNOTSUPP | libc::EINVAL))
}

/// A map that is not per CPU, with the sizes of its keys and values in bytes.
///
/// The sizes must be those of the map, since the kernel uses its own when it accesses the buffers.
#[derive(Clone, Copy)]
pub(super) struct Entries<'a> {
    pub(super) map: BorrowedFd<'a>,
    pub(super) key: usize,
    pub(super) value: usize,
}

impl<'a> Entries<'a> {
    fn of<K, V>(map: BorrowedFd<'a>) -> Self {
        Entries {
            map,
            key: size_of::<K>(),
            value: size_of::<V>(),
        }
    }

    /// Calls `visit` with each key and value. May miss entries that are added or deleted meanwhile, but never
    /// sees a torn one.
    pub(super) fn read(self, visit: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        self.read_from(0, visit)
    }

    /// Like [`Entries::read`]. `first_bucket` must be 0 unless the map is a hash.
    fn read_from(self, first_bucket: u32, mut visit: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        let mut size = if first_bucket == 0 {
            BATCH_SIZE
        } else {
            SAMPLE_BATCH_SIZE
        };
        let mut keys = vec![0; size * self.key];
        let mut values = vec![0; size * self.value];
        // The cursor is the kernel's: a bucket number for hashes, a key for others.
        let mut cursor = [0u32; 64];
        cursor[0] = first_bucket;
        let mut next = cursor;
        let mut is_first_batch = first_bucket == 0;

        loop {
            let mut attr = BatchAttr {
                in_batch: if is_first_batch { 0 } else { addr(cursor.as_ptr()) },
                out_batch: addr(next.as_mut_ptr()),
                keys: addr(keys.as_mut_ptr()),
                values: addr(values.as_mut_ptr()),
                count: size as u32,
                map_fd: raw(self.map),
                ..BatchAttr::default()
            };
            // SAFETY: keys and values are writable for `count` entries, the cursors are larger than any key of ours.
            let is_last_batch = match unsafe { bpf(MAP_LOOKUP_BATCH, &mut attr) } {
                Ok(_) => false,
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => true,
                Err(e) if e.raw_os_error() == Some(libc::ENOSPC) => {
                    // One bucket holds more than a batch.
                    size *= 2;
                    keys.resize(size * self.key, 0);
                    values.resize(size * self.value, 0);
                    continue;
                }
                Err(e) if is_first_batch && is_batch_unsupported(&e) => return self.read_singly(visit),
                Err(e) => return Err(e),
            };

            for (key, value) in keys
                .chunks(self.key)
                .zip(values.chunks(self.value))
                .take(attr.count as usize)
            {
                visit(key, value);
            }
            if is_last_batch {
                return Ok(());
            }
            is_first_batch = false;
            cursor = next;
        }
    }

    fn read_singly(self, mut visit: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        let mut key = vec![0; self.key];
        let mut next = vec![0; self.key];
        let mut value = vec![0; self.value];

        let mut more = self.fetch(MAP_GET_NEXT_KEY, None, &mut key)?;
        while more {
            if self.fetch(MAP_LOOKUP_ELEM, Some(&key), &mut value)? {
                visit(&key, &value);
            }
            more = self.fetch(MAP_GET_NEXT_KEY, Some(&key), &mut next)?;
            std::mem::swap(&mut key, &mut next);
        }
        Ok(())
    }

    /// Reads a key's value, or the key after it. Returns false if there is none.
    fn fetch(self, command: libc::c_int, key: Option<&[u8]>, out: &mut [u8]) -> io::Result<bool> {
        let mut attr = Element {
            map_fd: raw(self.map),
            key: key.map_or(0, |key| addr(key.as_ptr())),
            value: addr(out.as_mut_ptr()),
            ..Element::default()
        };
        // SAFETY: `read_singly` passes buffers of the map's sizes.
        match unsafe { bpf(command, &mut attr) } {
            Ok(_) => Ok(true),
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Writes one entry. `flags` are those of `BPF_MAP_UPDATE_ELEM`.
    pub(super) fn write_one(self, key: &[u8], value: &[u8], flags: u64) -> io::Result<()> {
        assert_eq!((key.len(), value.len()), (self.key, self.value));
        let mut attr = Element {
            map_fd: raw(self.map),
            key: addr(key.as_ptr()),
            value: addr(value.as_ptr()),
            flags,
            ..Element::default()
        };
        // SAFETY: key and value are readable for the map's sizes.
        retry_allocation(|| unsafe { bpf(MAP_UPDATE_ELEM, &mut attr) }.map(drop))
    }

    /// Writes the entries whose keys and values are concatenated in the two slices. Returns how many were
    /// written, and the error that stopped it.
    pub(super) fn write(self, keys: &[u8], values: &[u8]) -> (usize, io::Result<()>) {
        let mut done = 0;
        for (keys, values) in keys
            .chunks(BATCH_SIZE * self.key)
            .zip(values.chunks(BATCH_SIZE * self.value))
        {
            let count = (keys.len() / self.key).min(values.len() / self.value);
            let mut attr = BatchAttr {
                keys: addr(keys.as_ptr()),
                values: addr(values.as_ptr()),
                count: count as u32,
                map_fd: raw(self.map),
                ..BatchAttr::default()
            };
            // SAFETY: keys and values are readable for `count` entries.
            match unsafe { bpf(MAP_UPDATE_BATCH, &mut attr) } {
                Ok(_) => done += count,
                // A batch can drain the kernel's cache of free elements. Single writes wait for its refill.
                Err(e) if is_batch_unsupported(&e) || e.kind() == io::ErrorKind::OutOfMemory => {
                    for (key, value) in keys.chunks(self.key).zip(values.chunks(self.value)) {
                        if let Err(e) = self.write_one(key, value, 0) {
                            return (done, Err(e));
                        }
                        done += 1;
                    }
                }
                Err(e) => return (done + (attr.count as usize).min(count), Err(e)),
            }
        }
        (done, Ok(()))
    }
}

/// [`Entries::read`] with types.
pub(super) fn read_all<K: Plain, V: Plain>(map: BorrowedFd<'_>, visit: impl FnMut(K, V)) -> io::Result<()> {
    read_from_bucket(map, 0, visit)
}

/// Like [`read_all`], but skips the buckets of a hash map that come before `first_bucket`.
pub(super) fn read_from_bucket<K: Plain, V: Plain>(
    map: BorrowedFd<'_>,
    first_bucket: u32,
    mut visit: impl FnMut(K, V),
) -> io::Result<()> {
    Entries::of::<K, V>(map).read_from(first_bucket, |key, value| {
        // SAFETY: the slices have the sizes of the types, and any bytes are a valid `Plain`.
        unsafe {
            visit(
                key.as_ptr().cast::<K>().read_unaligned(),
                value.as_ptr().cast::<V>().read_unaligned(),
            )
        }
    })
}

/// [`Entries::write`] with types.
pub(super) fn update_all<K: Plain, V: Plain>(map: BorrowedFd<'_>, keys: &[K], values: &[V]) -> (usize, io::Result<()>) {
    Entries::of::<K, V>(map).write(as_bytes(keys), as_bytes(values))
}

fn as_bytes<T: Plain>(items: &[T]) -> &[u8] {
    // SAFETY: the result covers exactly `items` and borrows it. A `Plain` has no padding, so all bytes are initialised.
    unsafe { std::slice::from_raw_parts(items.as_ptr().cast(), size_of_val(items)) }
}

/// Deletes entries, ignoring missing ones. Returns how many were processed, and the error that stopped it.
pub(super) fn delete_all<K: Plain>(map: BorrowedFd<'_>, keys: &[K]) -> (usize, io::Result<()>) {
    let mut done = 0;
    while done < keys.len() {
        let rest = &keys[done..];
        let chunk = rest.get(..BATCH_SIZE).unwrap_or(rest);
        let mut attr = BatchAttr {
            keys: addr(chunk.as_ptr()),
            count: chunk.len() as u32,
            map_fd: raw(map),
            ..BatchAttr::default()
        };
        // SAFETY: keys are readable for `count` entries.
        match unsafe { bpf(MAP_DELETE_BATCH, &mut attr) } {
            Ok(_) => done += chunk.len(),
            // The batch stops at a missing key: skip that key.
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => done += (attr.count as usize).min(chunk.len() - 1) + 1,
            Err(e) if is_batch_unsupported(&e) => {
                for key in chunk {
                    if let Err(e) = delete(map, key) {
                        return (done, Err(e));
                    }
                    done += 1;
                }
            }
            Err(e) => return (done + (attr.count as usize).min(chunk.len()), Err(e)),
        }
    }
    (done, Ok(()))
}

/// Deletes the entries that `should_delete` picks, and returns their number. `name` names the map in
/// errors.
pub(super) fn purge<K, V>(
    map: &OwnedFd,
    name: &'static str,
    mut should_delete: impl FnMut(&K, &V) -> bool,
) -> Result<usize, BpfError>
where
    K: Plain + Default,
    V: Plain + Default,
{
    let mut keys = Vec::new();
    read_all(map.as_fd(), |key: K, value: V| {
        if should_delete(&key, &value) {
            keys.push(key);
        }
    })
    .map_err(map_error(name, "read"))?;

    let (done, outcome) = delete_all(map.as_fd(), &keys);
    outcome.map_err(map_error(name, "delete"))?;
    Ok(done)
}

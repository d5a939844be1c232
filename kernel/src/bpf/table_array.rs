//! Arrays of maps, in which netd replaces a table by a larger one while the program runs.
//!
//! A BPF map cannot be resized, but a cell of an array of maps can be given another map atomically. So a table can
//! start small.
//!
//! The large tables of the IPVS flow program and of the DNS program grow this way, which neither loads a program nor
//! changes a filter. They never shrink before a reboot. The eBPF data path replaces its programs instead.
//!
//! A table that only netd writes is copied into a larger one, and the two are exchanged atomically. An LRU table, which
//! the program writes, takes three steps:
//!
//! 1. netd puts the table into a second cell, as the *predecessor*, and a larger one in its place.
//! 2. The program writes to the larger table, looks in both, and removes from both.
//! 3. netd copies the entries that the larger table lacks, and drops the predecessor.
//!
//! The copy can bring back an entry that the program has just removed, or miss its last change. Such an entry only
//! holds its client port for longer.
//!
//! An array that netd finds pinned may have tables with BTF, which only tables with BTF could replace. Those have their
//! full size already, so they never grow.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use super::{
    map_copy::UntypedMap,
    sys::{self, Shape},
};

const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_LRU_HASH: u32 = 9;
const BPF_F_NO_PREALLOC: u32 = 1;

/// Each growth copies the table, so the steps are large.
const GROWTH_FACTOR: u32 = 4;

/// The type of the tables of one array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TableKind {
    /// An LRU map that the program writes. Each table has a second cell for its predecessor.
    Lru,
    /// A hash map that only netd writes, with memory for all entries.
    PreallocatedHash,
    /// A hash map that only netd writes, with memory for its buckets alone.
    Hash,
}

/// Describes an array of maps in a program's object.
#[derive(Debug)]
pub(super) struct ArrayLayout {
    /// The name of the array in the object.
    pub(super) name: &'static str,
    pub(super) kind: TableKind,
    pub(super) key_size: usize,
    pub(super) value_size: usize,
    /// The capacity of each table on an idle node, in the order of the cells.
    pub(super) initial_entries: &'static [u32],
}

impl ArrayLayout {
    /// Creates the array, with empty tables.
    ///
    /// netd does this in place of the loader, which would give its template BTF. Linux 6.1 then refuses each table
    /// without BTF, since their `timer_off` differs (`bpf_map_meta_equal`, kernel/bpf/map_in_map.c).
    pub(super) fn create(&self) -> io::Result<OwnedFd> {
        let mut tables = Vec::new();
        for &entries in self.initial_entries {
            tables.push(self.create_table(entries)?);
        }

        let cells = match self.kind {
            TableKind::Lru => 2 * self.table_count(),
            TableKind::PreallocatedHash | TableKind::Hash => self.table_count(),
        };
        let template = tables.first().ok_or(io::ErrorKind::InvalidInput)?;
        let array = sys::create_array_of_maps(cells, template.as_fd())?;
        let descriptors = Vec::from_iter(tables.iter().map(|table| sys::raw(table.as_fd())));
        // Each write waits for an RCU grace period, but a batch does so only once.
        let (_, outcome) =
            super::batch::update_all(array.as_fd(), &Vec::from_iter(0..self.table_count()), &descriptors);
        outcome.map(|()| array)
    }

    fn table_count(&self) -> u32 {
        self.initial_entries.len() as u32
    }

    pub(super) fn create_table(&self, entries: u32) -> io::Result<OwnedFd> {
        let (kind, flags) = match self.kind {
            TableKind::Lru => (BPF_MAP_TYPE_LRU_HASH, 0),
            TableKind::PreallocatedHash => (BPF_MAP_TYPE_HASH, 0),
            TableKind::Hash => (BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC),
        };
        let shape = Shape {
            kind,
            key: self.key_size as u32,
            value: self.value_size as u32,
            entries,
        };
        sys::create_map(shape, flags)
    }
}

/// An open array of maps.
#[derive(Debug)]
pub(super) struct TableArray {
    pub(super) layout: &'static ArrayLayout,
    pub(super) fd: OwnedFd,
}

impl TableArray {
    /// Opens the table that the program writes to.
    pub(super) fn open_table(&self, cell: u32) -> io::Result<UntypedMap> {
        self.open_cell(cell)?.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Opens the predecessor of an LRU table. It exists until [`TableArray::grow_lru`] has copied its entries.
    pub(super) fn open_former(&self, cell: u32) -> io::Result<Option<UntypedMap>> {
        self.open_cell(self.former_cell(cell))
    }

    /// Gives an LRU table room for at least `size` entries, a power of two. The program finds every entry throughout.
    ///
    /// Takes a system call for each entry. If it is interrupted, the next call completes its work.
    pub(super) fn grow_lru(&self, cell: u32, size: u32) -> io::Result<()> {
        self.drain_former(cell)?;
        self.install_successor(cell, size)?;
        self.drain_former(cell)
    }

    /// The first step of [`TableArray::grow_lru`]: the table becomes the predecessor of an empty one.
    pub(super) fn install_successor(&self, cell: u32, size: u32) -> io::Result<()> {
        let present = self.open_table(cell)?;
        if present.shape.entries >= size {
            return Ok(());
        }

        let successor = self.layout.create_table(size)?;
        self.set_cell(self.former_cell(cell), &present.fd)?;
        self.set_cell(cell, &successor)
    }

    /// Copies the entries of the table's predecessor, if it has one, and frees that.
    fn drain_former(&self, cell: u32) -> io::Result<()> {
        let Some(former) = self.open_former(cell)? else {
            return Ok(());
        };
        former.merge_into(&self.open_table(cell)?)?;
        sys::delete(self.fd.as_fd(), &self.former_cell(cell)).map(drop)
    }

    fn former_cell(&self, cell: u32) -> u32 {
        cell + self.layout.table_count()
    }

    fn open_cell(&self, cell: u32) -> io::Result<Option<UntypedMap>> {
        let Some(id) = sys::lookup(self.fd.as_fd(), &cell)? else {
            return Ok(None);
        };
        UntypedMap::from_fd(sys::open_map_by_id(id)?).map(Some)
    }

    /// Returns only when no run of the program uses the cell's old map any more (`maybe_wait_bpf_programs`,
    /// kernel/bpf/syscall.c).
    fn set_cell(&self, cell: u32, map: &OwnedFd) -> io::Result<()> {
        sys::update(self.fd.as_fd(), &cell, &sys::raw(map.as_fd()))
    }
}

/// The only table of an array, which netd alone writes. It grows before a write that would not fit.
#[derive(Debug)]
pub(super) struct GrowingTable {
    array: TableArray,
    table: UntypedMap,
    max_entries: u32,
}

impl GrowingTable {
    pub(super) fn open(array: TableArray, max_entries: usize) -> io::Result<Self> {
        Ok(GrowingTable {
            table: array.open_table(0)?,
            array,
            max_entries: max_entries as u32,
        })
    }

    /// The present table. [`GrowingTable::reserve`] may replace it.
    pub(super) fn fd(&self) -> &OwnedFd {
        &self.table.fd
    }

    /// Makes room for `entries` in all, or for as many as the table may ever hold.
    ///
    /// The program switches to the larger table only when that is complete, so an interruption changes nothing.
    pub(super) fn reserve(&mut self, entries: usize) -> io::Result<()> {
        let capacity = self.table.shape.entries;
        let needed = entries.min(self.max_entries as usize) as u32;
        if needed <= capacity {
            return Ok(());
        }

        let size = needed.next_power_of_two().max(capacity * GROWTH_FACTOR);
        let size = size.min(self.max_entries);
        let successor = UntypedMap::from_fd(self.array.layout.create_table(size)?)?;
        self.table.copy_to(&successor)?;
        self.array.set_cell(0, &successor.fd)?;
        self.table = successor;
        tracing::info!(map = self.array.layout.name, size, "a table has grown");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf::batch;

    static NUMBERS: ArrayLayout = ArrayLayout {
        name: "numbers",
        kind: TableKind::Hash,
        key_size: 4,
        value_size: 4,
        initial_entries: &[4],
    };

    fn open_numbers() -> GrowingTable {
        let array = TableArray {
            layout: &NUMBERS,
            fd: NUMBERS.create().unwrap(),
        };
        GrowingTable::open(array, 100).unwrap()
    }

    /// The capacity and the keys of the table that a program would find.
    fn read_installed(table: &GrowingTable) -> (u32, Vec<u32>) {
        let installed = table.array.open_table(0).unwrap();
        let mut keys = Vec::new();
        batch::read_all(installed.fd.as_fd(), |key: u32, _: u32| keys.push(key)).unwrap();
        keys.sort_unstable();
        (installed.shape.entries, keys)
    }

    #[test]
    fn a_table_keeps_its_entries_while_it_grows_to_its_limit() {
        let mut table = open_numbers();
        for (key, (entries, capacity)) in (0u32..).zip([(4, 4), (5, 16), (16, 16), (17, 64), (5000, 100)]) {
            table.reserve(entries).unwrap();
            sys::update(table.fd().as_fd(), &key, &1u32).unwrap();
            assert_eq!(read_installed(&table), (capacity, Vec::from_iter(0..=key)));
        }
    }
}

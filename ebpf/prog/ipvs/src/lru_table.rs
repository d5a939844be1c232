//! Reads and writes an LRU table that netd enlarges while the program runs (`kernel/src/bpf/table_array.rs`).
//!
//! While netd copies a table into a larger one, an entry may stand in either. The larger one has the newer copy.

use aya_ebpf::btf_maps::{ArrayOfMaps, LruHashMap};
use ebpf_abi::ipvs::FlowKey;
use packet::map_entry::{Entries as _, Entry};

/// The first half of the cells holds the tables, and the second half their predecessors.
///
/// The inner size is only that of the loader's template. netd creates the tables.
pub(crate) type TableArray<V, const CELLS: usize> = ArrayOfMaps<LruHashMap<FlowKey, V, 1>, CELLS>;

/// One table of a [`TableArray`].
pub(crate) struct TableHandle<V: 'static, const CELLS: usize> {
    pub(crate) array: &'static TableArray<V, CELLS>,
    pub(crate) cell: u32,
}

impl<V, const CELLS: usize> TableHandle<V, CELLS> {
    #[inline(always)]
    pub(crate) fn current(&self) -> Option<&'static LruHashMap<FlowKey, V, 1>> {
        self.array.get(self.cell)
    }

    #[inline(always)]
    fn former(&self) -> Option<&'static LruHashMap<FlowKey, V, 1>> {
        self.array.get(self.cell + CELLS as u32 / 2)
    }

    #[inline(always)]
    pub(crate) fn entry(&self, key: &FlowKey) -> Option<Entry<V>> {
        // The predecessor is fetched first. Otherwise netd could copy the entry and drop the predecessor between the
        // two lookups, and both would miss.
        let former = self.former();
        self.current()?.entry(key).or_else(|| former?.entry(key))
    }

    /// Returns whether the table has taken the entry. `flags` are those of `bpf_map_update_elem`.
    #[inline(always)]
    pub(crate) fn insert(&self, key: &FlowKey, value: &V, flags: u64) -> bool {
        self.current().is_some_and(|map| map.insert(key, value, flags).is_ok())
    }

    #[inline(always)]
    pub(crate) fn remove(&self, key: &FlowKey) {
        if let Some(former) = self.former() {
            let _ = former.remove(key);
        }
        if let Some(map) = self.current() {
            let _ = map.remove(key);
        }
    }
}

//! Reads and writes the [`PortTable`]s.
//!
//! While netd copies a table into a larger one, an entry may stand in either. The larger one has the newer copy.

use aya_ebpf::{
    btf_maps::{ArrayOfMaps, LruHashMap},
    macros::btf_map,
};
use ebpf_abi::{
    ipvs::FlowKey,
    port_tables::{PortEntry, PortTable, TABLE_CELLS},
};
use packet::map_entry::{Entries as _, Entry};

/// The inner size is only that of the loader's template. netd creates the tables.
///
/// This type's full name has 124 characters. Linux 5.15 accepts at most 128 in BTF (`KSYM_NAME_LEN`).
#[btf_map(name = "port_tables")]
static TABLES: ArrayOfMaps<LruHashMap<FlowKey, PortEntry, 1>, TABLE_CELLS> = ArrayOfMaps::new();

#[inline(never)]
pub(crate) fn get(table: PortTable, key: &FlowKey) -> Option<Entry<PortEntry>> {
    TABLES
        .get(table.cell())?
        .entry(key)
        .or_else(|| TABLES.get(table.former_cell())?.entry(key))
}

/// Overwrites in place if it can, since each insertion into a full map evicts an entry.
#[inline(always)]
pub(crate) fn write(table: PortTable, key: &FlowKey, entry: &PortEntry) {
    let Some(map) = TABLES.get(table.cell()) else { return };
    if let Some(present) = map.entry(key) {
        present.set(*entry);
    } else {
        let _ = map.insert(key, entry, 0);
    }
}

#[inline(always)]
pub(crate) fn remove(table: PortTable, key: &FlowKey) {
    if let Some(former) = TABLES.get(table.former_cell()) {
        let _ = former.remove(key);
    }
    if let Some(map) = TABLES.get(table.cell()) {
        let _ = map.remove(key);
    }
}

//! Reads and writes the [`PortTable`]s.

use aya_ebpf::macros::btf_map;
use ebpf_abi::{
    ipvs::FlowKey,
    port_tables::{PortEntry, PortTable, TABLE_CELLS},
};
use packet::map_entry::{Entries as _, Entry};

use crate::lru_table::{TableArray, TableHandle};

#[btf_map(name = "port_tables")]
static TABLES: TableArray<PortEntry, TABLE_CELLS> = TableArray::new();

#[inline(always)]
fn select(table: PortTable) -> TableHandle<PortEntry, TABLE_CELLS> {
    TableHandle {
        array: &TABLES,
        cell: table.cell(),
    }
}

#[inline(never)]
pub(crate) fn get(table: PortTable, key: &FlowKey) -> Option<Entry<PortEntry>> {
    select(table).entry(key)
}

/// Overwrites in place if it can, since each insertion into a full map evicts an entry.
#[inline(always)]
pub(crate) fn write(table: PortTable, key: &FlowKey, entry: &PortEntry) {
    let Some(map) = select(table).current() else { return };
    if let Some(present) = map.entry(key) {
        present.set(*entry);
    } else {
        let _ = map.insert(key, entry, 0);
    }
}

#[inline(always)]
pub(crate) fn remove(table: PortTable, key: &FlowKey) {
    select(table).remove(key);
}

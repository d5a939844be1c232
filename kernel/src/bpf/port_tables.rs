//! Creates, measures and enlarges the flow program's [`PortTable`]s (docs/design/colliding-flows.md, "Sizes").

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use ebpf_abi::{
    ipvs::FlowKey,
    port_tables::{
        CLOSED_TCP_CELL, ESTABLISHED, IDLE_UDP_CELL, INITIAL_ENTRIES, PortEntry, PortTable, TABLE_CELLS, idle_lifetime,
    },
};

use super::{
    BpfError, batch, clock,
    error::map_error,
    map_copy::UntypedMap,
    sys::{self, Shape},
};

pub(super) const TABLES: &str = "port_tables";

const BPF_MAP_TYPE_LRU_HASH: u32 = 9;
/// A sample of this many buckets gives the use of a full table to about 3 %.
const SAMPLED_BUCKETS: u32 = 1024;
/// A connection whose client has vanished stays established. After this silence it no longer makes a table grow.
const ABANDONED_S: u32 = 24 * 3600;

/// The state of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableUsage {
    /// How many entries it has room for; a power of two.
    pub size: u32,
    /// An estimate of the entries whose flows may still exist.
    pub live: u32,
    /// Whether a [`PortTables::grow`] has not finished.
    pub is_growing: bool,
}

/// A handle to all port tables.
#[derive(Debug)]
pub struct PortTables {
    pub(super) tables: OwnedFd,
    pub(super) timeouts: OwnedFd,
}

impl PortTables {
    /// Measures a table, at a cost that does not depend on its size.
    pub fn usage(&self, table: PortTable) -> Result<TableUsage, BpfError> {
        self.sample(table).map_err(map_error(TABLES, "read"))
    }

    /// Gives a table room for at least `size` entries, a power of two. The program finds every entry throughout.
    ///
    /// Takes a system call for each entry. If it is interrupted, the next call completes its work.
    pub fn grow(&self, table: PortTable, size: u32) -> Result<(), BpfError> {
        self.drain_former(table)
            .and_then(|()| self.install_successor(table, size))
            .and_then(|()| self.drain_former(table))
            .map_err(map_error(TABLES, "enlarge a table"))
    }

    fn sample(&self, table: PortTable) -> io::Result<TableUsage> {
        let closed_tcp = sys::lookup(self.timeouts.as_fd(), &CLOSED_TCP_CELL)?.unwrap_or(0);
        let idle_udp = sys::lookup(self.timeouts.as_fd(), &IDLE_UDP_CELL)?.unwrap_or(0);
        let read_timeout = |cell| if cell == IDLE_UDP_CELL { idle_udp } else { closed_tcp };
        let now = clock::now();

        // A table has as many buckets as entries, and a seeded hash spreads the keys over them.
        let map = self.open_table(table)?;
        let size = map.shape.entries;
        let first_bucket = size.saturating_sub(SAMPLED_BUCKETS);
        let mut live = 0;
        batch::read_from_bucket(map.fd.as_fd(), first_bucket, |key: FlowKey, entry: PortEntry| {
            let lifetime = match entry.state {
                ESTABLISHED => ABANDONED_S,
                _ => idle_lifetime(key.protocol as u8, read_timeout),
            };
            live += u32::from(now.saturating_sub(entry.last_seen) <= lifetime);
        })?;

        Ok(TableUsage {
            size,
            live: live.saturating_mul(size / SAMPLED_BUCKETS).min(size),
            is_growing: self.open_cell(table.former_cell())?.is_some(),
        })
    }

    fn install_successor(&self, table: PortTable, size: u32) -> io::Result<()> {
        let present = self.open_table(table)?;
        if present.shape.entries >= size {
            return Ok(());
        }

        let successor = create_table(size)?;
        self.set_cell(table.former_cell(), &present.fd)?;
        self.set_cell(table.cell(), &successor)
    }

    /// Copies the entries of the table's predecessor, if it has one, and frees that.
    fn drain_former(&self, table: PortTable) -> io::Result<()> {
        let Some(former) = self.open_cell(table.former_cell())? else {
            return Ok(());
        };
        former.merge_into(&self.open_table(table)?)?;
        sys::delete(self.tables.as_fd(), &table.former_cell()).map(drop)
    }

    fn open_table(&self, table: PortTable) -> io::Result<UntypedMap> {
        self.open_cell(table.cell())?
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn open_cell(&self, cell: u32) -> io::Result<Option<UntypedMap>> {
        let Some(id) = sys::lookup(self.tables.as_fd(), &cell)? else {
            return Ok(None);
        };
        let fd = sys::open_map_by_id(id)?;
        let shape = sys::shape(fd.as_fd())?;
        Ok(Some(UntypedMap { fd, shape }))
    }

    /// Returns only when no run of the program uses the cell's old map any more (`maybe_wait_bpf_programs`,
    /// kernel/bpf/syscall.c).
    fn set_cell(&self, cell: u32, map: &OwnedFd) -> io::Result<()> {
        sys::update(self.tables.as_fd(), &cell, &sys::raw(map.as_fd()))
    }
}

/// Creates the map `port_tables` with its first tables.
///
/// The loader would give its template BTF. Linux 6.1 then refuses each table without BTF, since their `timer_off`
/// differs (`bpf_map_meta_equal`, kernel/bpf/map_in_map.c).
pub(super) fn create_array() -> io::Result<OwnedFd> {
    let template = create_table(1)?;
    let array = sys::create_array_of_maps(TABLE_CELLS as u32, template.as_fd())?;
    for table in PortTable::ALL {
        let map = create_table(INITIAL_ENTRIES)?;
        sys::update(array.as_fd(), &table.cell(), &sys::raw(map.as_fd()))?;
    }
    Ok(array)
}

fn create_table(entries: u32) -> io::Result<OwnedFd> {
    sys::create_map(Shape {
        kind: BPF_MAP_TYPE_LRU_HASH,
        key: size_of::<FlowKey>() as u32,
        value: size_of::<PortEntry>() as u32,
        entries,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BPF_MAP_TYPE_ARRAY: u32 = 2;
    const TABLE: PortTable = PortTable::Open;

    fn create_tables() -> PortTables {
        let timeouts = Shape {
            kind: BPF_MAP_TYPE_ARRAY,
            key: 4,
            value: 4,
            entries: 2,
        };
        PortTables {
            tables: create_array().unwrap(),
            timeouts: sys::create_map(timeouts).unwrap(),
        }
    }

    /// Enters connections from `client_ports`, all with `port` in the sandbox.
    fn enter_connections(tables: &PortTables, client_ports: std::ops::Range<u16>, port: u16) {
        let map = tables.open_table(TABLE).unwrap();
        let entry = PortEntry {
            last_seen: clock::now(),
            state: ESTABLISHED,
            port,
            ..PortEntry::default()
        };
        for client_port in client_ports {
            let key = FlowKey {
                client_port,
                ..FlowKey::default()
            };
            sys::update(map.fd.as_fd(), &key, &entry).unwrap();
        }
    }

    #[test]
    fn a_sample_estimates_the_live_entries() {
        let tables = create_tables();
        assert_eq!(tables.usage(TABLE).unwrap().live, 0);

        enter_connections(&tables, 0..8000, 1);
        let usage = tables.usage(TABLE).unwrap();
        assert!((5500..10_500).contains(&usage.live), "{usage:?}");
    }

    #[test]
    fn an_interrupted_growth_keeps_the_newest_copy_of_each_entry() {
        let tables = create_tables();
        enter_connections(&tables, 0..2, 1);
        tables.install_successor(TABLE, 32_768).unwrap();
        enter_connections(&tables, 1..3, 2);
        assert!(tables.usage(TABLE).unwrap().is_growing);

        tables.grow(TABLE, 65_536).unwrap();
        let usage = tables.usage(TABLE).unwrap();
        assert_eq!((usage.size, usage.is_growing), (65_536, false));

        let map = tables.open_table(TABLE).unwrap();
        let mut ports = Vec::new();
        batch::read_all(map.fd.as_fd(), |key: FlowKey, entry: PortEntry| {
            ports.push((key.client_port, entry.port));
        })
        .unwrap();
        ports.sort_unstable();
        assert_eq!(ports, [(0, 1), (1, 2), (2, 2)]);
    }
}

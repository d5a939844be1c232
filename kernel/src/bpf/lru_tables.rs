//! Measures and enlarges the LRU tables of the IPVS data path's flow program (`kernel/src/bpf/table_array.rs`).

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::{Mutex, MutexGuard},
};

use ebpf_abi::{
    ipvs::{Flow, FlowKey, FlowTable},
    port_tables::{CLOSED_TCP_CELL, ESTABLISHED, IDLE_UDP_CELL, PortEntry, PortTable, idle_lifetime},
};

use netd_util::IgnorePoison;

use super::{
    BpfError, batch, clock,
    error::map_error,
    sys::{self, Plain},
    table_array::{ArrayLayout, TableArray, TableKind},
};

pub(super) static FLOW_TABLES: ArrayLayout = ArrayLayout {
    name: "flow_tables",
    kind: TableKind::Lru,
    key_size: size_of::<FlowKey>(),
    value_size: size_of::<Flow>(),
    // An evicted connection is reset if its task speaks first, so the table of those starts largest.
    initial_entries: &[16_384, 32_768, 16_384],
};

pub(super) static PORT_TABLES: ArrayLayout = ArrayLayout {
    name: "port_tables",
    kind: TableKind::Lru,
    key_size: size_of::<FlowKey>(),
    value_size: size_of::<PortEntry>(),
    initial_entries: &[8192; PortTable::ALL.len()],
};

/// A sample of this many buckets gives the use of a full table to about 3 %.
const SAMPLED_BUCKETS: u32 = 1024;
/// A connection whose client has vanished stays established. After this silence it no longer makes a table grow.
const ABANDONED_S: u32 = 24 * 3600;

/// Keeps the tables with flows of UDP and SCTP from growing while the guard lives. Otherwise a listing could miss the
/// entries that are being copied, and the copy could bring back a removed one.
pub(super) fn lock_flow_tables() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().ignore_poison()
}

/// One of the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LruTable {
    Flows(FlowTable),
    Ports(PortTable),
}

impl LruTable {
    pub fn all() -> impl Iterator<Item = LruTable> {
        let flows = FlowTable::ALL.into_iter().map(LruTable::Flows);
        flows.chain(PortTable::ALL.map(LruTable::Ports))
    }
}

/// The state of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableUsage {
    /// How many entries it has room for; a power of two.
    pub size: u32,
    /// An estimate of the entries whose flows may still exist.
    pub live: u32,
    /// Whether a [`LruTables::grow`] has not finished.
    pub is_growing: bool,
}

/// A handle to all LRU tables.
#[derive(Debug)]
pub struct LruTables {
    pub(super) flows: TableArray,
    pub(super) ports: TableArray,
    pub(super) timeouts: OwnedFd,
}

impl LruTables {
    /// Measures a table, at a cost that does not depend on its size.
    pub fn usage(&self, table: LruTable) -> Result<TableUsage, BpfError> {
        let (array, _) = self.locate(table);
        self.measure(table).map_err(map_error(array.layout.name, "read"))
    }

    /// Gives a table room for at least `size` entries, a power of two. The program finds every entry throughout.
    ///
    /// Takes a system call for each entry. If it is interrupted, the next call completes its work.
    pub fn grow(&self, table: LruTable, size: u32) -> Result<(), BpfError> {
        let (array, cell) = self.locate(table);
        let has_datagram_flows = matches!(table, LruTable::Flows(FlowTable::Transient | FlowTable::Datagrams));
        let _lock = has_datagram_flows.then(lock_flow_tables);
        array
            .grow_lru(cell, size)
            .map_err(map_error(array.layout.name, "enlarge a table"))
    }

    fn locate(&self, table: LruTable) -> (&TableArray, u32) {
        match table {
            LruTable::Flows(table) => (&self.flows, table.cell()),
            LruTable::Ports(table) => (&self.ports, table.cell()),
        }
    }

    fn measure(&self, table: LruTable) -> io::Result<TableUsage> {
        let closed_tcp = sys::lookup(self.timeouts.as_fd(), &CLOSED_TCP_CELL)?.unwrap_or(0);
        let idle_udp = sys::lookup(self.timeouts.as_fd(), &IDLE_UDP_CELL)?.unwrap_or(0);
        let read_timeout = |cell| if cell == IDLE_UDP_CELL { idle_udp } else { closed_tcp };
        let now = clock::now();
        let is_live = |key: FlowKey, last_seen: u32, is_open_connection: bool| {
            let lifetime = if is_open_connection {
                ABANDONED_S
            } else {
                idle_lifetime(key.protocol as u8, read_timeout)
            };
            now.saturating_sub(last_seen) <= lifetime
        };

        let (array, cell) = self.locate(table);
        match table {
            LruTable::Flows(table) => sample(array, cell, |key, flow: Flow| {
                is_live(key, flow.last_seen, table == FlowTable::Streams)
            }),
            LruTable::Ports(_) => sample(array, cell, |key, entry: PortEntry| {
                is_live(key, entry.last_seen, entry.state == ESTABLISHED)
            }),
        }
    }
}

/// Estimates a table's use from its last buckets. It has as many buckets as entries, and a seeded hash spreads the keys
/// over them.
fn sample<V: Plain>(array: &TableArray, cell: u32, is_live: impl Fn(FlowKey, V) -> bool) -> io::Result<TableUsage> {
    let map = array.open_table(cell)?;
    let size = map.shape.entries;
    let first_bucket = size.saturating_sub(SAMPLED_BUCKETS);
    let mut live = 0;
    batch::read_from_bucket(map.fd.as_fd(), first_bucket, |key, value| {
        live += u32::from(is_live(key, value));
    })?;

    Ok(TableUsage {
        size,
        live: live.saturating_mul(size / SAMPLED_BUCKETS).min(size),
        is_growing: array.open_former(cell)?.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BPF_MAP_TYPE_ARRAY: u32 = 2;
    const TABLE: LruTable = LruTable::Ports(PortTable::Open);
    const CELL: u32 = PortTable::Open.cell();

    fn create_tables() -> LruTables {
        let timeouts = sys::Shape {
            kind: BPF_MAP_TYPE_ARRAY,
            key: 4,
            value: 4,
            entries: 2,
        };
        let create_array = |layout: &'static ArrayLayout| TableArray {
            layout,
            fd: layout.create().unwrap(),
        };
        LruTables {
            flows: create_array(&FLOW_TABLES),
            ports: create_array(&PORT_TABLES),
            timeouts: sys::create_map(timeouts, 0).unwrap(),
        }
    }

    /// Enters connections from `client_ports`, all with `port` in the sandbox.
    fn enter_connections(tables: &LruTables, client_ports: std::ops::Range<u16>, port: u16) {
        let map = tables.ports.open_table(CELL).unwrap();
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

        enter_connections(&tables, 0..4000, 1);
        let usage = tables.usage(TABLE).unwrap();
        assert!((2700..5300).contains(&usage.live), "{usage:?}");
    }

    #[test]
    fn an_interrupted_growth_keeps_the_newest_copy_of_each_entry() {
        let tables = create_tables();
        enter_connections(&tables, 0..2, 1);
        tables.ports.install_successor(CELL, 32_768).unwrap();
        enter_connections(&tables, 1..3, 2);
        assert!(tables.usage(TABLE).unwrap().is_growing);

        tables.grow(TABLE, 65_536).unwrap();
        let usage = tables.usage(TABLE).unwrap();
        assert_eq!((usage.size, usage.is_growing), (65_536, false));

        let map = tables.ports.open_table(CELL).unwrap();
        let mut ports = Vec::new();
        batch::read_all(map.fd.as_fd(), |key: FlowKey, entry: PortEntry| {
            ports.push((key.client_port, entry.port));
        })
        .unwrap();
        ports.sort_unstable();
        assert_eq!(ports, [(0, 1), (1, 2), (2, 2)]);
    }
}

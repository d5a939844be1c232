//! Reads and sweeps the traffic counters of services and backends.
//!
//! The programs keep one entry in the map `flow_counters` for each counter of a backend. A drop that
//! happens before a backend is chosen counts for the service, under a key whose backend address is all
//! zeros.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    Addr, BACKEND_GONE, C_NO_WAY_OUT, C_REFUSED, COUNTERS,
    flow_counters::{BY_SERVICE, BYTES_IN, BYTES_OUT, CONNECTIONS, FlowCounterKey, REPEATED_SYNS},
};
use model::api::FlowCounts;

use super::{BpfError, DataPath, batch, bpffs, error::map_error, object, sys};

const MAP: &str = "flow_counters";

// SAFETY: a layout of `ebpf_abi`, which checks its size at compile time.
unsafe impl sys::Plain for FlowCounterKey {}

/// The traffic that a node has balanced or dropped. No packet counts twice.
#[derive(Debug, Default, PartialEq)]
pub struct FlowCounters {
    /// Traffic by the backend's address.
    pub backends: BTreeMap<IpAddr, FlowCounts<u64>>,
    /// Drops before a backend was chosen, by the service's index.
    pub services: BTreeMap<u32, FlowCounts<u64>>,
    /// All other drops.
    pub node: FlowCounts<u64>,
}

impl FlowCounters {
    /// Reads the maps pinned in `dir`. Needs no [`DataPath`], so it never delays the reconciler.
    pub fn read(dir: &Path) -> Result<FlowCounters, BpfError> {
        let mut totals = FlowCounters::default();
        batch::read_all(open_map(dir, MAP)?.as_fd(), |key, count| totals.insert(key, count))
            .map_err(map_error(MAP, "read"))?;

        let counters = open_map(dir, "counters")?;
        let cpus = sys::possible_cpus().map_err(map_error("counters", "read"))?;
        for (cell, _) in COUNTERS.iter().filter(|(cell, _)| !BY_SERVICE.contains(cell)) {
            let Some(reason) = drop_reason(*cell) else { continue };
            let count = sys::lookup_per_cpu(counters.as_fd(), *cell, cpus).map_err(map_error("counters", "read"))?;
            if count > 0 {
                totals.node.drops.insert(reason, count);
            }
        }
        Ok(totals)
    }

    fn insert(&mut self, key: FlowCounterKey, count: u64) {
        let counts = match Ipv6Addr::from(key.backend.octets()) {
            Ipv6Addr::UNSPECIFIED => self.services.entry(key.service).or_default(),
            address => self.backends.entry(address.to_canonical()).or_default(),
        };
        match key.counter {
            CONNECTIONS => counts.connections = count,
            BYTES_IN => counts.bytes_in = count,
            BYTES_OUT => counts.bytes_out = count,
            REPEATED_SYNS => counts.retransmissions = count,
            cell => counts.drops.extend(drop_reason(cell).map(|reason| (reason, count))),
        }
    }
}

impl DataPath {
    /// Like [`DataPath::sweep_flow_counters`], for these backends alone.
    pub fn remove_flow_counters(&self, removed: &[mesh::ebpf::PurgedBackend]) -> Result<(), BpfError> {
        let addresses = removed
            .iter()
            .flat_map(|purged| [Addr::v4_word(purged.backend.addr4), purged.backend.addr6]);
        let addresses: BTreeSet<Addr> = addresses.filter(|address| *address != Addr::default()).collect();
        let is_stale = |key: &FlowCounterKey, _: &u64| addresses.contains(&key.backend);
        batch::purge(&open_map(&self.dir, MAP)?, MAP, is_stale).map(drop)
    }

    /// Deletes the counters of removed backends and services, so that the next holder of an address starts at 0.
    pub fn sweep_flow_counters(&self) -> Result<(), BpfError> {
        // Built on first use: most maps hold no drops, and an idle node's is empty.
        let mut services = None;
        let mut backends = None;
        let is_stale = |key: &FlowCounterKey, _: &u64| {
            if key.backend == Addr::default() {
                !services
                    .get_or_insert_with(|| self.service_ids())
                    .contains(&key.service)
            } else {
                !backends
                    .get_or_insert_with(|| self.backend_addresses())
                    .contains(&key.backend)
            }
        };
        batch::purge(&open_map(&self.dir, MAP)?, MAP, is_stale).map(drop)
    }

    pub(super) fn service_ids(&self) -> BTreeSet<u32> {
        self.services.get_all().values().map(|service| service.id).collect()
    }

    fn backend_addresses(&self) -> BTreeSet<Addr> {
        self.backends
            .get_all()
            .values()
            .filter(|backend| backend.state != BACKEND_GONE)
            .flat_map(|backend| [Addr::v4_word(backend.addr4), backend.addr6])
            .collect()
    }
}

/// Returns the reason of the drops that the counter at index `cell` counts, or `None` if it counts
/// delivered packets.
fn drop_reason(cell: u32) -> Option<String> {
    let reason = match cell {
        C_REFUSED => "no_backend",
        C_NO_WAY_OUT => "no_way_out",
        _ => {
            let (_, name) = COUNTERS.iter().find(|(index, _)| *index == cell)?;
            name.strip_prefix("drop_")?
        }
    };
    Some(reason.to_owned())
}

fn open_map(dir: &Path, map: &str) -> Result<OwnedFd, BpfError> {
    let path = object::map_pin(dir, map);
    sys::open_pin(&path).map_err(|e| bpffs::path_error("open the map at", &path, e))
}

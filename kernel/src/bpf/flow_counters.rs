//! Reads and sweeps the traffic counters of services and backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv6Addr},
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    Addr, BACKEND_GONE, C_REFUSED, COUNTERS,
    flow_counters::{BY_SERVICE, BYTES_IN, BYTES_OUT, CONNECTIONS, FlowCounterKey, REPEATED_SYNS},
};
use model::api::FlowCounts;

use super::{BpfError, DataPath, batch, bpffs, object, sys};

const MAP: &str = "flow_counters";

// SAFETY: a layout of `ebpf_abi`, which checks its size at compile time.
unsafe impl sys::Plain for FlowCounterKey {}

/// The traffic that a node has balanced or dropped. No packet counts twice.
#[derive(Debug, Default, PartialEq)]
pub struct FlowCounters {
    pub backends: BTreeMap<IpAddr, FlowCounts<u64>>,
    /// Drops before a backend was chosen, by the service's index.
    pub services: BTreeMap<u32, FlowCounts<u64>>,
    /// All other drops.
    pub node: FlowCounts<u64>,
}

impl FlowCounters {
    /// Reads the maps pinned in `dir`. Needs no [`DataPath`], so it never delays a pass.
    pub fn read(dir: &Path) -> Result<FlowCounters, BpfError> {
        let mut out = FlowCounters::default();
        batch::read_all(open(dir, MAP)?.as_fd(), |key, n| out.insert(key, n)).map_err(unreadable(MAP))?;
        let counters = open(dir, "counters")?;
        let cpus = sys::possible_cpus().map_err(unreadable("counters"))?;
        for (cell, _) in COUNTERS.iter().filter(|(cell, _)| !BY_SERVICE.contains(cell)) {
            let Some(reason) = drop_reason(*cell) else { continue };
            let n = sys::lookup_per_cpu(counters.as_fd(), *cell, cpus).map_err(unreadable("counters"))?;
            out.node.drops.extend((n > 0).then_some((reason, n)));
        }
        Ok(out)
    }

    fn insert(&mut self, key: FlowCounterKey, n: u64) {
        let counts = match Ipv6Addr::from(key.backend.octets()) {
            Ipv6Addr::UNSPECIFIED => self.services.entry(key.service).or_default(),
            address => self.backends.entry(address.to_canonical()).or_default(),
        };
        match key.counter {
            CONNECTIONS => counts.connections = n,
            BYTES_IN => counts.bytes_in = n,
            BYTES_OUT => counts.bytes_out = n,
            REPEATED_SYNS => counts.retransmissions = n,
            cell => counts.drops.extend(drop_reason(cell).map(|reason| (reason, n))),
        }
    }
}

impl DataPath {
    /// Like [`DataPath::sweep_flow_counters`], for these backends alone.
    pub fn remove_flow_counters(&self, gone: &[mesh::ebpf::PurgedBackend]) -> Result<(), BpfError> {
        let addresses = gone
            .iter()
            .flat_map(|g| [Addr::v4_word(g.backend.addr4), g.backend.addr6]);
        let addresses: BTreeSet<Addr> = addresses.filter(|address| *address != Addr::default()).collect();
        let is_stale = |key: &FlowCounterKey, _: &u64| addresses.contains(&key.backend);
        batch::purge(&open(&self.dir, MAP)?, MAP, is_stale).map(drop)
    }

    /// Deletes the counters of removed backends and services, so that the next holder of an address starts at 0.
    pub fn sweep_flow_counters(&self) -> Result<(), BpfError> {
        // Built on first use: most maps hold no drops, and an idle node's is empty.
        let (mut services, mut backends) = (None, None);
        let service_ids = || -> BTreeSet<u32> { self.services.get_all().values().map(|s| s.id).collect() };
        let addresses = || -> BTreeSet<Addr> {
            let present = self.backends.get_all().values().filter(|b| b.state != BACKEND_GONE);
            present.flat_map(|b| [Addr::v4_word(b.addr4), b.addr6]).collect()
        };
        let is_stale = |key: &FlowCounterKey, _: &u64| match key.backend == Addr::default() {
            true => !services.get_or_insert_with(service_ids).contains(&key.service),
            false => !backends.get_or_insert_with(addresses).contains(&key.backend),
        };
        batch::purge(&open(&self.dir, MAP)?, MAP, is_stale).map(drop)
    }
}

/// `None` for a counter of packets that were delivered.
fn drop_reason(cell: u32) -> Option<String> {
    let reason = match cell {
        C_REFUSED => "no_backend",
        _ => COUNTERS.iter().find(|(n, _)| *n == cell)?.1.strip_prefix("drop_")?,
    };
    Some(reason.to_owned())
}

fn open(dir: &Path, map: &str) -> Result<OwnedFd, BpfError> {
    let path = object::map_pin(dir, map);
    sys::get(&path).map_err(|e| bpffs::path("open the map at", &path, e))
}

fn unreadable(map: &'static str) -> impl Fn(io::Error) -> BpfError {
    move |source| BpfError::Map {
        map,
        what: "read",
        source,
    }
}

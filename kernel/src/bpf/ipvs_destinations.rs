//! Fills the maps by which the flow program recognises flows that can collide (docs/design/datapaths.md,
//! "Colliding flows").

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    os::fd::OwnedFd,
};

use ebpf_abi::{
    Addr,
    client_ports::{Destination, address_cell},
    ipvs::{TargetKey, TargetRangeKey},
    port_ranges::PortBlock,
    port_tables::{CLOSED_TCP_CELL, IDLE_UDP_CELL},
};
use mesh::ipvs::{DestinationKey, Destinations, Lowered};

use super::{
    BpfError, MirroredMap,
    sys::Plain,
    table_array::{ArrayLayout, GrowingTable, TableKind},
};

pub(super) static DESTINATIONS: ArrayLayout = ArrayLayout {
    name: "destination_table",
    kind: TableKind::Hash,
    key_size: size_of::<TargetKey>(),
    value_size: size_of::<Destination>(),
    initial_entries: &[2048],
};

pub(super) const NODE_RANGES: &str = "node_ranges";
pub(super) const WATCHED: &str = "watched";
pub(super) const TIMEOUTS: &str = "port_timeouts";

// SAFETY: it has only integers, and `ebpf_abi::client_ports` checks its size at compile time.
unsafe impl Plain for Destination {}

/// The flow program's copy of [`Destinations`]. Each method that writes returns the number of writes.
#[derive(Debug)]
pub struct DestinationMaps {
    entries: MirroredMap<TargetKey, Destination>,
    ranges: MirroredMap<TargetRangeKey, Destination>,
    watched_cells: MirroredMap<u32, u32>,
    timeouts: MirroredMap<u32, u32>,
    watched: BTreeSet<IpAddr>,
    shared: BTreeSet<DestinationKey>,
}

impl DestinationMaps {
    pub(super) fn open(
        entries: GrowingTable,
        open_map: impl Fn(&str) -> Result<OwnedFd, BpfError>,
    ) -> Result<Self, BpfError> {
        Ok(DestinationMaps {
            entries: MirroredMap::open_growing(DESTINATIONS.name, entries)?,
            ranges: MirroredMap::open(NODE_RANGES, open_map(NODE_RANGES)?)?,
            watched_cells: MirroredMap::open_array(WATCHED, open_map(WATCHED)?)?,
            timeouts: MirroredMap::open_array(TIMEOUTS, open_map(TIMEOUTS)?)?,
            watched: BTreeSet::new(),
            shared: BTreeSet::new(),
        })
    }

    pub(super) fn refresh(&mut self) -> Result<(), BpfError> {
        self.entries.refresh()?;
        self.ranges.refresh()?;
        self.watched_cells.refresh()?;
        self.timeouts.refresh().map(drop)
    }

    /// Writes exactly the destinations of all services, and the longest timeouts of their networks.
    pub fn set(&mut self, wanted: Destinations, lowered: &Lowered) -> Result<u64, BpfError> {
        let mut writes = self.timeouts.sync(&longest_timeouts(lowered))?.writes();
        writes += self.entries.sync(&encode_entries(&wanted))?.writes();
        writes += self.ranges.sync(&encode_ranges(&wanted))?.writes();
        writes += self.watched_cells.sync(&encode_cells(&wanted.watched))?.writes();
        self.watched = wanted.watched;
        self.shared = wanted.shared;
        Ok(writes)
    }

    /// Like [`DestinationMaps::set`], but changes and removes nothing.
    pub fn add(&mut self, wanted: &Destinations, lowered: &Lowered) -> Result<u64, BpfError> {
        let mut writes = self.timeouts.add(&longest_timeouts(lowered))?.writes();
        writes += self.entries.add(&encode_entries(wanted))?.writes();
        writes += self.ranges.add(&encode_ranges(wanted))?.writes();
        Ok(writes + self.watched_cells.add(&encode_cells(&wanted.watched))?.writes())
    }

    /// Whether several services have one destination, so that the entry of a backend may depend on other backends.
    pub fn has_shared(&self) -> bool {
        !self.shared.is_empty()
    }

    /// Replaces the destinations of some services. Returns `None`, and writes nothing, if one of them shares a
    /// destination with another service. The caller must then [`set`](DestinationMaps::set) all.
    pub fn replace(&mut self, before: &Destinations, after: &Destinations) -> Result<Option<u64>, BpfError> {
        let old = encode_entries(before);
        let new = encode_entries(after);
        let was_shared = self.shared.iter().any(|key| before.entries.contains_key(key));
        let mut added = new.keys().filter(|key| !old.contains_key(key));
        if was_shared || !after.shared.is_empty() || added.any(|key| self.entries.get_all().contains_key(key)) {
            return Ok(None);
        }

        let mut writes = self.entries.replace(&old, &new)?;
        writes += self.ranges.replace(&encode_ranges(before), &encode_ranges(after))?;
        if before.watched != after.watched {
            self.watched.retain(|address| !before.watched.contains(address));
            self.watched.extend(&after.watched);
            writes += self.watched_cells.sync(&encode_cells(&self.watched))?.writes();
        }
        Ok(Some(writes))
    }
}

pub(super) fn address_words(address: IpAddr) -> [u32; 4] {
    match address {
        IpAddr::V4(address) => Addr::v4(address.octets()).w,
        IpAddr::V6(address) => Addr::v6(address.octets()).w,
    }
}

fn encode_entries(destinations: &Destinations) -> BTreeMap<TargetKey, Destination> {
    let mut entries = BTreeMap::new();
    for ((address, port), destination) in &destinations.entries {
        let key = TargetKey {
            address: address_words(*address),
            port: port.map_or(0, |(_, port)| port.to_be()),
            protocol: port.map_or(0, |(proto, _)| proto.number().into()),
        };
        entries.insert(key, *destination);
    }
    entries
}

fn encode_ranges(destinations: &Destinations) -> BTreeMap<TargetRangeKey, Destination> {
    let mut entries = BTreeMap::new();
    for (range, destination) in &destinations.ranges {
        let address = address_words(range.address);
        for block in PortBlock::covering(range.transport.number(), range.first, range.last) {
            entries.insert(TargetRangeKey::new(&address, block), *destination);
        }
    }
    entries
}

fn encode_cells(addresses: &BTreeSet<IpAddr>) -> BTreeMap<u32, u32> {
    let words = addresses.iter().copied().map(address_words);
    words.map(|[.., last]| (address_cell(last), 1)).collect()
}

fn longest_timeouts(lowered: &Lowered) -> BTreeMap<u32, u32> {
    let timeouts = lowered.networks.values().map(|sandbox| sandbox.table.timeouts);
    let closed_tcp = timeouts.clone().map(|timeouts| timeouts.tcp_fin).max();
    let idle_udp = timeouts.map(|timeouts| timeouts.udp).max();
    BTreeMap::from([
        (CLOSED_TCP_CELL, closed_tcp.unwrap_or(0)),
        (IDLE_UDP_CELL, idle_udp.unwrap_or(0)),
    ])
}

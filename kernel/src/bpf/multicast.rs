//! The maps for multicast and broadcast (`ebpf/prog/multicast`), which the object of each data path has.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use ebpf_abi::{
    PoolKey,
    multicast::{GroupNetwork, Receiver, ReceiverKey, Sender, counter, kind},
};
use overlay::multicast::GroupRows;

use super::{
    BpfError, MirroredMap, batch,
    error::map_error,
    object,
    sys::{self, Plain},
};

pub(super) const NETWORKS: &str = "group_networks";
pub(super) const RECEIVERS: &str = "group_receivers";
pub(super) const OWNERS: &str = "group_owners";
pub(super) const SENDERS: &str = "group_senders";
pub(super) const COUNTERS: &str = "group_counters";

// SAFETY: it has only integers, and `ebpf_abi::multicast` checks its size at compile time.
unsafe impl Plain for GroupNetwork {}
// SAFETY: as above.
unsafe impl Plain for Receiver {}
// SAFETY: as above.
unsafe impl Plain for ReceiverKey {}
// SAFETY: as above.
unsafe impl Plain for Sender {}

/// The open maps. They keep working after this is dropped.
#[derive(Debug)]
pub struct GroupMaps {
    networks: MirroredMap<u32, GroupNetwork>,
    receivers: MirroredMap<ReceiverKey, Receiver>,
    owners: MirroredMap<PoolKey, ReceiverKey>,
    /// Only the keys of this copy are current, since the programs write the values.
    senders: MirroredMap<ReceiverKey, Sender>,
    counters: OwnedFd,
}

impl GroupMaps {
    pub(super) fn open(open_map: impl Fn(&'static str) -> Result<OwnedFd, BpfError>) -> Result<Self, BpfError> {
        Ok(GroupMaps {
            networks: MirroredMap::open(NETWORKS, open_map(NETWORKS)?)?,
            receivers: MirroredMap::open(RECEIVERS, open_map(RECEIVERS)?)?,
            owners: MirroredMap::open(OWNERS, open_map(OWNERS)?)?,
            senders: MirroredMap::open(SENDERS, open_map(SENDERS)?)?,
            counters: open_map(COUNTERS)?,
        })
    }

    /// The contents of the maps, as last read or written.
    pub fn rows(&self) -> GroupRows {
        GroupRows {
            networks: self.networks.get_all().clone(),
            receivers: self.receivers.get_all().clone(),
            owners: self.owners.get_all().clone(),
            senders: self.senders.get_all().keys().copied().collect(),
            ..GroupRows::default()
        }
    }

    /// Rereads the maps, which another program may have changed.
    pub fn refresh(&mut self) -> Result<(), BpfError> {
        self.networks.refresh()?;
        self.receivers.refresh()?;
        self.owners.refresh()?;
        self.senders.refresh()?;
        Ok(())
    }

    /// Makes the maps equal to `rows`. Returns the number of writes.
    pub fn sync(&mut self, rows: &GroupRows) -> Result<u64, BpfError> {
        // An unchanged value is not written, so a sender keeps its allowance and its count.
        let known = self.senders.get_all();
        let senders = rows
            .senders
            .iter()
            .map(|id| (*id, known.get(id).copied().unwrap_or_default()));
        let senders = senders.collect();
        let mut writes = self.senders.sync(&senders)?.writes();

        // A list's head must exist for as long as its network names it.
        writes += self.receivers.add(&rows.receivers)?.writes();
        writes += self.networks.sync(&rows.networks)?.writes();
        writes += self.receivers.sync(&rows.receivers)?.writes();
        Ok(writes + self.owners.sync(&rows.owners)?.writes())
    }

    /// Replaces a part of the rows, in the same order as [`GroupMaps::sync`]. Returns the number of writes.
    pub fn replace(&mut self, before: &GroupRows, after: &GroupRows) -> Result<u64, BpfError> {
        let mut writes = 0;
        for key in before.senders.difference(&after.senders) {
            writes += u64::from(self.senders.remove(key)?);
        }
        for key in after.senders.difference(&before.senders) {
            writes += u64::from(self.senders.upsert(*key, Sender::default())?);
        }

        for (key, receiver) in &after.receivers {
            writes += u64::from(self.receivers.upsert(*key, *receiver)?);
        }
        writes += self.networks.replace(&before.networks, &after.networks)?;
        writes += self.receivers.replace(&before.receivers, &after.receivers)?;
        Ok(writes + self.owners.replace(&before.owners, &after.owners)?)
    }

    /// The node's counters that are not 0, by name.
    pub fn counters(&self) -> Result<BTreeMap<String, u64>, BpfError> {
        let mut counters = BTreeMap::new();
        for (cell, name) in (0u32..).zip(counter::NAMES) {
            let count: Option<u64> = sys::lookup(self.counters.as_fd(), &cell).map_err(map_error(COUNTERS, "read"))?;
            if let Some(count @ 1..) = count {
                counters.insert(name.to_owned(), count);
            }
        }
        Ok(counters)
    }
}

/// How many packets each endpoint has lost to the rate limit. `dir` has the pins of the eBPF data path.
pub fn read_rate_drops(dir: &Path) -> Result<BTreeMap<Ipv4Addr, u64>, BpfError> {
    read_rate_drops_at(&object::map_pin(dir, SENDERS))
}

pub(super) fn read_rate_drops_at(pin: &Path) -> Result<BTreeMap<Ipv4Addr, u64>, BpfError> {
    let mut drops = BTreeMap::new();
    // The IPVS data path loads its program only for the first endpoint.
    if !pin.exists() {
        return Ok(drops);
    }

    let map = sys::open_pin(pin).map_err(map_error(SENDERS, "open"))?;
    batch::read_all(map.as_fd(), |key: ReceiverKey, sender: Sender| {
        if key.kind == kind::ENDPOINT && sender.dropped > 0 {
            drops.insert(Ipv4Addr::from_bits(key.id), sender.dropped);
        }
    })
    .map_err(map_error(SENDERS, "read"))?;
    Ok(drops)
}

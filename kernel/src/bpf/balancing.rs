//! The maps behind the traffic options: allow lists and weights, timeouts, and the loads of backends.
//!
//! The programs raise a backend's load for each new flow, and the least-connection schedulers compare these
//! loads. User space recounts them periodically from `affinity`, the map from each flow to its backend.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use ebpf_abi::{
    AffVal, Backend, Flow, crc32c,
    flow_state::{COUNTED, IdleTimeouts, LoadKey, exceeds, load, ticks_since},
    options::OptionKey,
};

use super::{BpfError, MirroredMap, batch, clock, error::map_error, sys};

/// The balancing maps of a [`DataPath`](super::DataPath).
#[derive(Debug)]
pub struct Balancing {
    /// The trie of allow lists, weights and port ranges.
    pub options: MirroredMap<OptionKey, u32>,
    /// The idle timeouts of each network, by VNI.
    pub timeouts: MirroredMap<u32, IdleTimeouts>,
    loads: OwnedFd,
    affinity: OwnedFd,
}

impl Balancing {
    pub(super) fn open(open_map: impl Fn(&'static str) -> Result<OwnedFd, BpfError>) -> Result<Self, BpfError> {
        fill_crc_factors(&open_map("crc_factors")?).map_err(map_error("crc_factors", "write"))?;
        Ok(Balancing {
            options: MirroredMap::open("options", open_map("options")?)?,
            timeouts: MirroredMap::open("timeouts", open_map("timeouts")?)?,
            loads: open_map("backend_loads")?,
            affinity: open_map("affinity")?,
        })
    }

    /// Computes the loads anew from the flows. The programs do not notice a flow that is evicted or times out.
    pub fn recount_loads(&self, backends: &BTreeMap<u32, Backend>) -> Result<(), BpfError> {
        let now = clock::now();
        let mut sums: BTreeMap<LoadKey, u64> = BTreeMap::new();
        let mut expired = Vec::new();
        batch::read_all(self.affinity.as_fd(), |flow: Flow, entry: AffVal| {
            let proto = flow.net_proto & 0xff;
            let state = entry.state();
            if state & COUNTED == 0 {
                return;
            }
            let Some(backend) = backends.get(&entry.backend) else {
                return;
            };

            let timeouts = self.timeouts.get_all().get(&backend.vni).copied().unwrap_or_default();
            if exceeds(ticks_since(entry.ts, now), timeouts.of(proto, state)) {
                expired.push((flow, entry));
            } else {
                *sums.entry(LoadKey::new(entry.backend, &flow, state)).or_default() += load(proto, state);
            }
        })
        .map_err(map_error("affinity", "read"))?;

        batch::purge(&self.loads, "backend_loads", |key: &LoadKey, _: &u64| {
            !sums.contains_key(key)
        })?;
        let (keys, sums): (Vec<LoadKey>, Vec<u64>) = sums.into_iter().unzip();
        let (_, outcome) = batch::update_all(self.loads.as_fd(), &keys, &sums);
        outcome.map_err(map_error("backend_loads", "write"))?;

        self.remove_unchanged(&expired).map_err(map_error("affinity", "delete"))
    }

    /// Removes entries that no longer count, unless a new flow has taken them over.
    fn remove_unchanged(&self, entries: &[(Flow, AffVal)]) -> io::Result<()> {
        for (flow, entry) in entries {
            if sys::lookup(self.affinity.as_fd(), flow)? == Some(*entry) {
                sys::delete(self.affinity.as_fd(), flow)?;
            }
        }
        Ok(())
    }

    /// Deletes the loads of the backends at these indices of the `backends` array.
    pub(super) fn clear_loads(&self, cells: &BTreeSet<u32>) -> Result<(), BpfError> {
        batch::purge(&self.loads, "backend_loads", |key: &LoadKey, _: &u64| {
            cells.contains(&key.backend)
        })
        .map(drop)
    }
}

/// Writes the factors with which the programs update SCTP checksums, unless the last one is already set.
fn fill_crc_factors(map: &OwnedFd) -> io::Result<()> {
    if sys::lookup(map.as_fd(), &(crc32c::FACTORS - 1))? != Some(0u32) {
        return Ok(());
    }
    let (cells, factors): (Vec<u32>, Vec<u32>) = (0u32..).zip(crc32c::factors()).unzip();
    batch::update_all(map.as_fd(), &cells, &factors).1
}

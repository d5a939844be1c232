//! User space side of the policy program (`ebpf/prog/policy`). All of it keeps working without netd.
//!
//! The program enforces network policy at the veth of each endpoint that has a *guard*: an entry in the `guards` array,
//! with the endpoint's identity and a *mode* (off, audit or enforce) for each direction. A *cell* is an index of that
//! array, and a *stream* an established TCP connection. The reconciler drives [`PolicyProgram`]. See
//! `mesh/policy/src/lib.rs`.

mod attachment;
mod counters;
mod error;
mod flows;
mod pins;
mod probes;
mod queries;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use ebpf_abi::{
    Addr,
    policy::{Guard, MAX_GUARDS, Range, RangeKey, RuleKey, state},
};

use self::{
    attachment::Attachments,
    pins::{PINNED, raise_generation, read_state, write_state},
};
pub use self::{
    attachment::Veth,
    counters::Counters,
    error::GuardError,
    probes::{GuardedProbe, Probe},
    queries::{admit_query, read_guard_tags},
};
use super::{BpfError, MirroredMap, bpffs, clock, pinned_program};

/// For how many ticks of [`clock`] a full map of streams is reported.
const FULL_REPORT_TICKS: u64 = 120;
/// A guard's tag shares a word of each flow's key with the IP protocol, which takes the low byte.
const TAG_SHIFT: u32 = 8;

/// The loaded policy program and its maps.
#[derive(Debug)]
pub struct PolicyProgram {
    dir: PathBuf,
    attachments: Attachments,
    guards: MirroredMap<u32, Guard>,
    /// The cell of each guard, by [`Guard::endpoint`].
    cells: BTreeMap<u64, u32>,
    /// The identity behind each address.
    pub peers: MirroredMap<Addr, u64>,
    pub ranges: MirroredMap<RangeKey, Range>,
    /// The addresses at which the guards judge calls of published ports.
    pub hosts: MirroredMap<RangeKey, u64>,
    pub rules: MirroredMap<RuleKey, u64>,
}

impl PolicyProgram {
    /// Adopts or creates the pins in `dir`. `datapath_pins` are those of the eBPF data path.
    pub fn open(dir: &Path, datapath_pins: &Path) -> Result<Self, BpfError> {
        let attachments = Attachments::open(dir, datapath_pins)?;
        let maps_are_new = read_state(dir, state::GENERATION)? == 0;
        if maps_are_new {
            write_state(dir, state::COUNTING_SINCE, clock::now().into())?;
            // Generation 0 is reserved for the flows that `flows::seed` enters.
            raise_generation(dir)?;
        }

        let guards = MirroredMap::<u32, Guard>::open_array("guards", PINNED.map(dir, "guards")?)?;
        Ok(PolicyProgram {
            dir: dir.to_owned(),
            attachments,
            cells: guards
                .get_all()
                .iter()
                .map(|(cell, guard)| (guard.endpoint, *cell))
                .collect(),
            guards,
            peers: MirroredMap::open("peers", PINNED.map(dir, "peers")?)?,
            ranges: MirroredMap::open("ranges", PINNED.map(dir, "ranges")?)?,
            hosts: MirroredMap::open("hosts", PINNED.map(dir, "hosts")?)?,
            rules: MirroredMap::open("rules", PINNED.map(dir, "rules")?)?,
        })
    }

    /// Lets the probes of other nodes pass every guard, if their cookie is made with `key`.
    pub fn set_probe_key(&self, key: model::row::ProbeKey) -> Result<(), BpfError> {
        probes::write_key(&self.dir, key)
    }

    /// The guarded endpoints.
    pub fn endpoints(&self) -> Vec<u64> {
        self.cells.keys().copied().collect()
    }

    /// Creates or updates an endpoint's guard. Returns the number of writes.
    ///
    /// It attaches the program, enters the open connections, and only then sets the modes. Otherwise the program
    /// would judge connections whose direction it does not know.
    pub fn guard(&mut self, wanted: Guard, veth: &Veth, addresses: &[Addr]) -> Result<u64, GuardError> {
        let cell = match self.cells.get(&wanted.endpoint) {
            Some(cell) => *cell,
            None => self.allocate(wanted)?,
        };
        let current = self.guards.get_all().get(&cell).copied().unwrap_or_default();
        let guard = Guard {
            tag: current.tag,
            ..wanted
        };

        // Unless the program was in place already, it may have missed the start of some connections.
        let attach_writes = self.attachments.ensure(cell, veth);
        let was_attached = matches!(attach_writes, Ok(0));
        let modes_changed =
            current.inward != guard.inward || current.outward != guard.outward || current.calls != guard.calls;
        if !was_attached || modes_changed {
            flows::seed(&self.dir, &guard, &veth.netns, addresses, self.peers.get_all())?;
        }

        // Set the modes even if attaching failed, since the program may run at one of the two ends.
        let is_changed = self.guards.upsert(cell, guard)?;
        Ok(attach_writes? + u64::from(is_changed))
    }

    /// Reserves a cell with all modes off. The guard gets a new tag, which sets its flows apart from those of
    /// others.
    fn allocate(&mut self, wanted: Guard) -> Result<u32, GuardError> {
        let serial = (read_state(&self.dir, state::GUARDS_MADE)? as u32).wrapping_add(1);
        write_state(&self.dir, state::GUARDS_MADE, serial.into())?;

        // The veth of a released guard may live on, and still name its cell. Starting the search at the serial
        // number puts off the reuse of that cell.
        let mut cells = (0..MAX_GUARDS as u32).map(|step| serial.wrapping_add(step) % MAX_GUARDS as u32);
        let cell = cells
            .find(|cell| *cell != 0 && !self.guards.get_all().contains_key(cell))
            .ok_or(GuardError::Full)?;

        self.guards.upsert(
            cell,
            Guard {
                tag: serial << TAG_SHIFT,
                ..wanted.without_modes()
            },
        )?;
        self.cells.insert(wanted.endpoint, cell);
        Ok(cell)
    }

    /// Returns the tick at which counting began. It changes when the counters are reset.
    pub fn counting_since(&self) -> Result<u64, BpfError> {
        read_state(&self.dir, state::COUNTING_SINCE)
    }

    /// Moves the start of counting to the present. Call it for a new mode, whose traffic the counters lack so
    /// far.
    pub fn restart_clock(&self) -> Result<(), BpfError> {
        write_state(
            &self.dir,
            state::COUNTING_SINCE,
            self.counting_since()?.max(clock::now().into()),
        )
    }

    /// Lets an audit count the endpoint's open connections again. An endpoint without a guard has none to count.
    pub fn recount(&self, endpoint: u64, netns: &Path, addresses: &[Addr]) -> Result<(), GuardError> {
        let guard = self
            .cells
            .get(&endpoint)
            .and_then(|cell| self.guards.get_all().get(cell));
        guard.map_or(Ok(()), |guard| {
            flows::seed(&self.dir, guard, netns, addresses, self.peers.get_all())
        })
    }

    /// Removes an endpoint's guard and detaches the program. `veth` is `None` if the device is gone.
    pub fn release(&mut self, endpoint: u64, veth: Option<&Veth>) -> Result<(), GuardError> {
        let Some(cell) = self.cells.get(&endpoint).copied() else {
            return Ok(());
        };
        // Switch both directions off first. With only one attached, replies would lack their flow entries.
        let current = self.guards.get_all().get(&cell).copied().unwrap_or_default();
        self.guards.upsert(cell, current.without_modes())?;

        self.attachments.remove(cell, veth)?;
        self.guards.remove(&cell)?;
        self.cells.remove(&endpoint);
        Ok(())
    }

    /// Makes the program check each flow against the rules again at its next packet.
    pub fn recheck_flows(&self) -> Result<(), BpfError> {
        raise_generation(&self.dir).map(drop)
    }

    /// Forgets the streams whose end the program has missed. `namespace_of` finds an endpoint's namespace.
    pub fn sweep<'a>(&self, namespace_of: impl Fn(u64) -> Option<&'a Path>) -> Result<(), GuardError> {
        let guards = self.guards.get_all().values();
        let namespaces = guards.map(|guard| (guard.tag, namespace_of(guard.endpoint))).collect();
        flows::sweep(&self.dir, &namespaces)
    }

    /// Whether the map of streams has lately been too full for a new connection.
    pub fn has_full_streams(&self) -> Result<bool, BpfError> {
        let full_at = read_state(&self.dir, state::FULL_AT)?;
        Ok(full_at != 0 && u64::from(clock::now()) < full_at + FULL_REPORT_TICKS)
    }

    /// Whether traffic without a rule went uncounted, because the map `misses` was full.
    pub fn has_lost_misses(&self) -> Result<bool, BpfError> {
        Ok(read_state(&self.dir, state::LOST_MISSES)? > 0)
    }
}

/// Removes the pins. Filters go with their devices.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if dir.is_dir() {
        for name in bpffs::list_pins(dir)?.iter().filter(|name| name.starts_with("link_")) {
            bpffs::unpin(&dir.join(name))?;
        }
    }
    pinned_program::remove(dir)
}

//! User space side of the policy program (`ebpf/prog/policy`). All of it keeps working without netd.

mod attachment;
mod counters;
mod error;
mod flows;
mod pins;
mod probes;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use ebpf_abi::{
    Addr,
    policy::{Guard, MAX_GUARDS, OFF, Range, RangeKey, RuleKey, state},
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
};
use super::{BpfError, MirroredMap, bpffs, clock, pinned_program};

/// For how many ticks a full map of streams is reported.
const FULL_FOR: u64 = 120;

#[derive(Debug)]
pub struct PolicyProgram {
    dir: PathBuf,
    attachments: Attachments,
    guards: MirroredMap<u32, Guard>,
    /// By [`Guard::endpoint`].
    cells: BTreeMap<u64, u32>,
    pub peers: MirroredMap<Addr, u64>,
    pub ranges: MirroredMap<RangeKey, Range>,
    pub rules: MirroredMap<RuleKey, u64>,
}

impl PolicyProgram {
    /// Adopts or creates the pins in `dir`. `datapath_pins` are those of the eBPF data path.
    pub fn open(dir: &Path, datapath_pins: &Path) -> Result<Self, BpfError> {
        let attachments = Attachments::open(dir, datapath_pins)?;
        if read_state(dir, state::GENERATION)? == 0 {
            write_state(dir, state::COUNTING_SINCE, clock::now().into())?;
            // Entries from sockets have the generation 0.
            raise_generation(dir)?;
        }
        let guards = MirroredMap::<u32, Guard>::open("guards", PINNED.map(dir, "guards")?, true)?;
        Ok(PolicyProgram {
            dir: dir.to_owned(),
            attachments,
            cells: guards
                .get_all()
                .iter()
                .map(|(cell, guard)| (guard.endpoint, *cell))
                .collect(),
            guards,
            peers: MirroredMap::open("peers", PINNED.map(dir, "peers")?, false)?,
            ranges: MirroredMap::open("ranges", PINNED.map(dir, "ranges")?, false)?,
            rules: MirroredMap::open("rules", PINNED.map(dir, "rules")?, false)?,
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

    /// Attaches the program, enters the open connections, and only then sets the modes. Returns the number of writes.
    pub fn guard(&mut self, wanted: Guard, veth: &Veth, addresses: &[Addr]) -> Result<u64, GuardError> {
        let cell = match self.cells.get(&wanted.endpoint) {
            Some(cell) => *cell,
            None => self.allocate(wanted)?,
        };
        let had = self.guards.get_all().get(&cell).copied().unwrap_or_default();
        let guard = Guard { tag: had.tag, ..wanted };
        let attached = self.attachments.ensure(cell, veth);
        if !matches!(attached, Ok(0)) || (had.inward, had.outward) != (guard.inward, guard.outward) {
            flows::seed(&self.dir, &guard, &veth.netns, addresses, self.peers.get_all())?;
        }
        // Whatever is attached follows the mode.
        let is_changed = self.guards.upsert(cell, guard)?;
        Ok(attached? + u64::from(is_changed))
    }

    fn allocate(&mut self, wanted: Guard) -> Result<u32, GuardError> {
        let serial = (read_state(&self.dir, state::GUARDS_MADE)? as u32).wrapping_add(1);
        write_state(&self.dir, state::GUARDS_MADE, serial.into())?;
        // A cell is reused late, in case the veth of a released guard lives on.
        let mut cells = (0..MAX_GUARDS as u32).map(|step| serial.wrapping_add(step) % MAX_GUARDS as u32);
        let cell = cells
            .find(|cell| *cell != 0 && !self.guards.get_all().contains_key(cell))
            .ok_or(GuardError::Full)?;
        self.guards.upsert(
            cell,
            Guard {
                tag: serial << 8,
                inward: OFF,
                outward: OFF,
                ..wanted
            },
        )?;
        self.cells.insert(wanted.endpoint, cell);
        Ok(cell)
    }

    /// Changes when the counters are reset.
    pub fn counting_since(&self) -> Result<u64, BpfError> {
        read_state(&self.dir, state::COUNTING_SINCE)
    }

    /// For a new mode, whose traffic the counters lack so far.
    pub fn restart_clock(&self) -> Result<(), BpfError> {
        write_state(
            &self.dir,
            state::COUNTING_SINCE,
            self.counting_since()?.max(clock::now().into()),
        )
    }

    /// Lets an audit count the endpoint's open connections again.
    pub fn recount(&self, endpoint: u64, netns: &Path, addresses: &[Addr]) -> Result<(), GuardError> {
        let guard = self
            .cells
            .get(&endpoint)
            .and_then(|cell| self.guards.get_all().get(cell));
        guard.map_or(Ok(()), |guard| {
            flows::seed(&self.dir, guard, netns, addresses, self.peers.get_all())
        })
    }

    /// `veth` is `None` if it is gone.
    pub fn release(&mut self, endpoint: u64, veth: Option<&Veth>) -> Result<(), GuardError> {
        let Some(cell) = self.cells.get(&endpoint).copied() else {
            return Ok(());
        };
        // With one direction left, answers would lack their entries.
        let had = self.guards.get_all().get(&cell).copied().unwrap_or_default();
        self.guards.upsert(
            cell,
            Guard {
                inward: OFF,
                outward: OFF,
                ..had
            },
        )?;
        self.attachments.remove(cell, veth)?;
        self.guards.remove(&cell)?;
        self.cells.remove(&endpoint);
        Ok(())
    }

    /// Has each flow judged again at its next packet.
    pub fn judge_again(&self) -> Result<(), BpfError> {
        raise_generation(&self.dir).map(drop)
    }

    /// Forgets the streams that have ended unseen.
    pub fn sweep<'a>(&self, namespace_of: impl Fn(u64) -> Option<&'a Path>) -> Result<(), GuardError> {
        flows::sweep(
            &self.dir,
            &self
                .guards
                .get_all()
                .values()
                .map(|guard| (guard.tag, namespace_of(guard.endpoint)))
                .collect(),
        )
    }

    /// Whether a connection has lately found no room.
    pub fn has_full_streams(&self) -> Result<bool, BpfError> {
        let at = read_state(&self.dir, state::FULL_AT)?;
        Ok(at != 0 && u64::from(clock::now()) < at + FULL_FOR)
    }

    pub fn has_lost_misses(&self) -> Result<bool, BpfError> {
        Ok(read_state(&self.dir, state::LOST_MISSES)? > 0)
    }
}

/// Removes the pins. Filters go with their devices.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if dir.is_dir() {
        for name in bpffs::names(dir)?.iter().filter(|name| name.starts_with("link_")) {
            bpffs::unpin(&dir.join(name))?;
        }
    }
    pinned_program::remove(dir)
}

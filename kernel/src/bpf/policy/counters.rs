//! Reads and resets what the policy program has counted. Any thread may do that.
//!
//! The program counts by *edge*: a local identity, a peer, a port and a direction. The map `hits` has the
//! edges that a rule allows, and `misses` those without a rule.

use std::{io, os::fd::AsFd as _, path::Path};

use ebpf_abi::policy::{EdgeCounts, EdgeKey, state};

use super::pins::{PINNED, raise_generation, read_state, write_state};
use crate::bpf::{
    batch, clock,
    error::{BpfError, map_error},
};

/// A snapshot of the counters. Times are in the program's ticks of about a second.
#[derive(Debug)]
pub struct Counters {
    pub edges: Vec<(EdgeKey, EdgeCounts)>,
    /// Misses for which the map had no room.
    pub lost_misses: u64,
    /// When counting began.
    pub since: u64,
    pub now: u64,
}

impl Counters {
    /// Reads the maps pinned in `dir`. Returns `None` if the program is not loaded.
    pub fn read(dir: &Path) -> Result<Option<Counters>, BpfError> {
        if_loaded(dir, || {
            let mut edges = Vec::new();
            for map in ["hits", "misses"] {
                batch::read_all(PINNED.map(dir, map)?.as_fd(), |key, counts| edges.push((key, counts)))
                    .map_err(map_error(map, "read"))?;
            }
            Ok(Counters {
                edges,
                lost_misses: read_state(dir, state::LOST_MISSES)?,
                since: read_state(dir, state::COUNTING_SINCE)?,
                now: clock::now().into(),
            })
        })
    }

    /// Clears all counters. Open connections count again with their next packet.
    pub fn reset(dir: &Path) -> Result<(), BpfError> {
        if_loaded(dir, || {
            for map in ["hits", "misses"] {
                batch::purge(&PINNED.map(dir, map)?, map, |_: &EdgeKey, _: &EdgeCounts| true)?;
            }
            write_state(dir, state::LOST_MISSES, 0)?;

            // The reconciler notices a reset by this value, so it must change even within one tick.
            let since = u64::from(clock::now()).max(read_state(dir, state::COUNTING_SINCE)? + 1);
            write_state(dir, state::COUNTING_SINCE, since)?;
            raise_generation(dir)
        })
        .map(drop)
    }
}

/// Runs `access` on the maps of the loaded program, or returns `None`.
///
/// The reconciler may load or remove the program meanwhile. A load ends by raising the generation above 0, and a
/// removal takes the pins away one by one.
fn if_loaded<T>(dir: &Path, access: impl FnOnce() -> Result<T, BpfError>) -> Result<Option<T>, BpfError> {
    // A node without policy needs no bpf(2), which its kernel may lack.
    if !PINNED.map_pin(dir, "state").exists() {
        return Ok(None);
    }

    let result = match read_state(dir, state::GENERATION) {
        Ok(0) => return Ok(None),
        Ok(_) => access(),
        Err(error) => Err(error),
    };
    match result {
        Err(BpfError::Path { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

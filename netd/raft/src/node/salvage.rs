//! Recovers the state from one manager's disk when the others are lost.

use cluster::state::{Envelope, State};

use super::RaftNodeError;
use crate::{
    log::{self, Disk, Log},
    peer::EntryBody,
};

/// Applies every entry, committed or not: any of them may have been acknowledged without this manager knowing. Returns
/// `None` if there is no log.
pub fn salvage<D: Disk>(disk: D, key: &[u8; 32], seed: [u8; 32]) -> Result<Option<State>, RaftNodeError> {
    let Some((_, recovered)) = Log::open(disk, key, seed, log::Options::default())? else {
        return Ok(None);
    };

    let mut state = match &recovered.start.snapshot {
        Some(snapshot) => State::decode(&snapshot.data)?,
        None => State::default(),
    };

    for entry in &recovered.start.entries {
        if entry.index <= state.applied() {
            continue;
        }
        match &entry.body {
            EntryBody::Command(bytes) => {
                // No caller is waiting for a refusal.
                let _ = state.apply(entry.index, &Envelope::decode(bytes)?);
            }
            EntryBody::Empty => state.skip_entry(entry.index),
            EntryBody::Conf(change) => state.conf_changed(entry.index, change),
        }
    }
    Ok(Some(state))
}

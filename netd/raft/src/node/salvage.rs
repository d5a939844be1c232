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
    let Some((_, found)) = Log::open(disk, key, seed, log::Options::default())? else {
        return Ok(None);
    };
    let mut state = match &found.start.snapshot {
        Some(s) => State::decode(&s.data)?,
        None => State::default(),
    };
    for e in &found.start.entries {
        if e.index <= state.applied() {
            continue;
        }
        match &e.body {
            EntryBody::Command(bytes) => {
                // No caller is waiting for a refusal.
                let _ = state.apply(e.index, &Envelope::decode(bytes)?);
            }
            EntryBody::Empty => state.pass(e.index),
            EntryBody::Conf(change) => state.conf_changed(e.index, change),
        }
    }
    Ok(Some(state))
}

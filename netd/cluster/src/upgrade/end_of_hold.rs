//! Applies [`crate::stored::finish`] to a running cluster, or to a backup.

use std::collections::BTreeMap;

use model::{Intent, Name, Release, format};

use crate::{
    state::{Command, CommandRefusal, Envelope, State},
    stored::finish::{older_sharers, patch},
};

/// Returns the command that ends the [hold](format::is_held). `older_sharers` is the leader's list.
pub fn command(intent: &Intent, older_sharers: BTreeMap<Name, u32>) -> Command {
    Command::SetFields {
        patch: patch(intent, older_sharers),
        command: None,
    }
}

/// Ends the hold of a backup's state. Returns the format that it had, or `None` if it was not on hold.
///
/// `request` is a random id. The change takes no index of its own, because the lost log has used the next one.
pub fn raise_backup(state: &mut State, request: u128) -> Result<Option<Release>, CommandRefusal> {
    let intent = state.intent();
    if !format::is_held(&intent) {
        return Ok(None);
    }

    let envelope = Envelope {
        request,
        time_ms: state.now_ms(),
        command: command(&intent, older_sharers(&intent)),
    };
    state.apply(state.applied(), &envelope)?;
    Ok(Some(format::of(&intent)))
}

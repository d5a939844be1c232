//! Writes the time of day to the log, so that the deterministic state machine can put timestamps on objects.
//!
//! Each entry carries a monotonic *log time*, which advances evenly within a Raft term. One reading of the wall clock
//! per term is therefore enough to convert it, and another whenever the leader's clock is set.

use std::time::Instant;

use cluster::{
    state::{Applied, Command, State, wall_clock},
    upgrade,
};
use netd_util::{IgnorePoison, clock::unix_ms};

use crate::{Manager, store::ProposeError};

/// Largest tolerated difference between stamps and the leader's clock.
const MAX_DRIFT_MS: u128 = 500;

/// The time that this manager last wrote to the log.
#[derive(Clone, Copy)]
pub(crate) struct ClockReading {
    term: u64,
    unix_ms: u64,
    at: Instant,
}

impl ClockReading {
    /// Whether this reading still holds at `later`: the term is the same, and the wall clock has not jumped.
    fn predicts(&self, later: &ClockReading) -> bool {
        let expected = u128::from(self.unix_ms) + later.at.saturating_duration_since(self.at).as_millis();
        self.term == later.term && expected.abs_diff(later.unix_ms.into()) <= MAX_DRIFT_MS
    }
}

impl Manager {
    /// Proposes a command to this manager's own log, after the time if the command needs it.
    pub async fn propose_here(&self, request: u128, command: Command) -> Result<(u64, Applied), ProposeError> {
        let intent = self.store.with(State::intent);
        upgrade::check_hold(&intent, &command)
            .and_then(|()| upgrade::check_command(&intent, &command))
            .map_err(|refusal| ProposeError::Refused(refusal.into()))?;

        if command.object().is_some() || matches!(command, Command::Join { .. }) {
            self.write_clock().await?;
        }
        self.store.propose_as(request, command).await
    }

    async fn write_clock(&self) -> Result<(), ProposeError> {
        let written = || self.wall_clock.lock().ignore_poison();
        let term = self.store.watch_status().borrow().term;
        let now = ClockReading {
            term,
            unix_ms: unix_ms(),
            at: Instant::now(),
        };
        if written().is_some_and(|last| last.predicts(&now)) {
            return Ok(());
        }

        let (name, time) = wall_clock(now.unix_ms);
        self.store
            .propose(Command::SetSecrets([(name, Some(time))].into()))
            .await?;
        *written() = Some(now);
        Ok(())
    }
}

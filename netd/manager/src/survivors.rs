//! A restored log waits for the nodes that have survived, and takes their reports (docs/design/restore.md).

use std::time::Duration;

use cluster::{
    recovery::{self, EPOCH, Survivor},
    state::{Command, State},
    volumes,
};
use model::{ApiError, Code, Intent, NodeId};

use crate::Manager;

/// A node dials every 5 s at the latest. One that comes later still reports.
const WAIT: Duration = Duration::from_secs(12);
/// Time for this host's netd-run to confirm the volumes that it had under its former id.
const OWN_VOLUMES: Duration = Duration::from_secs(4);
/// A log in the format of 0.3 cannot note who has reported. A confined worker may do so for this many entries.
const EARLY_ENTRIES: u64 = 1000;

impl Manager {
    /// Until then, an address or a slot that looks free may be in use.
    pub(crate) async fn await_survivors(&self) -> Result<(), ApiError> {
        let mut intents = self.store.intent();
        match tokio::time::timeout(
            WAIT * 2,
            intents.wait_for(|intent| !intent.fields.cluster.awaits_survivors),
        )
        .await
        {
            Ok(_) => Ok(()),
            Err(_) => Err(ApiError::new(
                Code::Unavailable,
                "the restored cluster still waits for its nodes",
                "netctl status",
            )),
        }
    }

    pub(crate) async fn meet(&self, node: NodeId, survivor: Box<Survivor>) -> Result<u64, ApiError> {
        let intent = self.store.with(State::intent);
        if intent.fields.node(node).unmet {
            return Ok(self.propose(Command::Meet { node, survivor }).await?.0);
        }
        let mut revision = intent.revision;
        let is_believed = !intent.is_confined(node) || revision % EPOCH < EARLY_ENTRIES;
        if intent.fields.cluster.recovery.is_none() && revision >= EPOCH && is_believed {
            for patch in survivor.keep_tunnel(&intent, node) {
                revision = self.propose(Command::SetFields { patch, command: None }).await?.0;
            }
        }
        Ok(revision)
    }
}

/// `waited` is the time since this manager started.
pub(crate) async fn end_wait(m: &Manager, intent: &Intent, waited: Duration) -> Result<(), ApiError> {
    if !intent.fields.cluster.awaits_survivors {
        return Ok(());
    }
    let knows_all =
        recovery::view(intent).unmet.is_empty() && (waited >= OWN_VOLUMES || volumes::orphans(intent).is_empty());
    if knows_all || waited >= WAIT {
        m.propose(Command::SetFields {
            patch: recovery::end_wait(intent),
            command: None,
        })
        .await?;
    }
    Ok(())
}

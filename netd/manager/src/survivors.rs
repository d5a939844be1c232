//! Merges what the nodes know into a log that was restored from a backup. `cluster::recovery` explains the steps.
//!
//! *Survivors* are the nodes that kept running while the managers were lost. They may use addresses and run tasks that
//! the backup does not know. So a restored leader holds changes back until all have reported, or a timeout passes.

use std::time::Duration;

use cluster::{
    recovery::{self, EPOCH, Survivor},
    state::{Command, State},
    volumes,
};
use model::{ApiError, Code, Intent, NodeId};

use crate::Manager;

/// How long the leader waits for survivors. A node dials at least every 5 s, and one that comes later still reports.
const SURVIVOR_WAIT: Duration = Duration::from_secs(12);
/// Time for this host's netd-run to confirm the volumes that it had under its former id.
const OWN_VOLUMES_WAIT: Duration = Duration::from_secs(4);
/// A log without a record of its recovery does not say who has reported. There, a confined (untrusted) worker may
/// report only within this many entries after the restore.
const EARLY_ENTRIES: u64 = 1000;

impl Manager {
    /// Waits until the leader has stopped waiting for survivors. Before that, an address or a slot that looks free may
    /// be in use.
    pub(crate) async fn await_survivors(&self) -> Result<(), ApiError> {
        let mut intents = self.store.intent();
        // A leader on hold allocates nothing, and cannot end the wait before its upgrade is finished.
        let wait_ended =
            intents.wait_for(|intent| !intent.fields.cluster.awaits_survivors || model::format::is_held(intent));
        match tokio::time::timeout(SURVIVOR_WAIT * 2, wait_ended).await {
            Ok(_) => Ok(()),
            Err(_) => Err(ApiError::new(
                Code::Unavailable,
                "the restored cluster still waits for its nodes",
                "netctl status",
            )),
        }
    }

    /// Writes a survivor's report to the log. Returns the revision that has the result.
    pub(crate) async fn meet(&self, node: NodeId, survivor: Box<Survivor>) -> Result<u64, ApiError> {
        let intent = self.store.with(State::intent);
        if intent.fields.node(node).unmet {
            return Ok(self.propose(Command::Meet { node, survivor }).await?.0);
        }

        // A stored log may lack the record of its recovery, and then takes only the node's tunnel settings. A
        // restore continues at a multiple of `EPOCH`, so the revision shows whether and how long ago one happened.
        let mut revision = intent.revision;
        let is_trusted = !intent.is_confined(node) || revision % EPOCH < EARLY_ENTRIES;
        if intent.fields.cluster.recovery.is_none() && revision >= EPOCH && is_trusted {
            for patch in survivor.keep_tunnel(&intent, node) {
                revision = self.propose(Command::SetFields { patch, command: None }).await?.0;
            }
        }
        Ok(revision)
    }
}

/// Ends the wait once nothing is missing, or it has timed out. `waited` is the time since this manager started.
pub(crate) async fn end_wait(manager: &Manager, intent: &Intent, waited: Duration) -> Result<(), ApiError> {
    if !intent.fields.cluster.awaits_survivors {
        return Ok(());
    }

    let knows_all = recovery::view(intent).unmet.is_empty()
        && (waited >= OWN_VOLUMES_WAIT || volumes::orphaned_copies(intent).is_empty());
    if knows_all || waited >= SURVIVOR_WAIT {
        manager
            .propose(Command::SetFields {
                patch: recovery::end_wait(intent),
                command: None,
            })
            .await?;
    }
    Ok(())
}

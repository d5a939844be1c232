//! Records the last deployment of each stack, for `netctl stack rollback`.
//!
//! The records are among the managers' secrets, since no other node needs them. `records` decides what to store.
//!
//! A service's `previous` specification could not serve that command. Scaling replaces it, `docker stack deploy`
//! replaces it for unchanged services too, and it ends with a pruned service.
//!
//! All writes of a deployment have one number, which a client gives as `deployment=NUMBER`. The first write with a new
//! number that changes a running service replaces the stack's record. Jobs and new services only join the record until
//! then. [`crate::stacks`] uses a hash of the services, so that a repeat continues a failed attempt. It closes the record
//! after a success, since the same file may next bring a moved tag. netd-docker-api draws a random number when a process
//! lists the stack's services.
//!
//! The leader stores a change before the service's own command, and takes it back if the log refuses that command. If
//! the leader dies in between, the record names a change that never happened, and the rollback has no step for it. If a
//! service's two specifications exceed 768 KiB, only its name is recorded, and the rollback is refused. The record ends
//! with the stack's last service.

mod records;

use std::collections::BTreeMap;

use cluster::state::{Command, State};
use model::{ApiError, Name, api::DeploymentRecord, problem::Problem};
use netd_manager::Manager;
use records::Edits;
pub use records::ServiceWrite;
use tokio::sync::Mutex;

/// Held from reading a record until its edit is applied.
static EDITING: Mutex<()> = Mutex::const_new(());

/// The edits that take a recorded write back.
#[derive(Default)]
pub struct Retraction(Edits);

impl Retraction {
    /// Restores the record if the log has refused the write. The deployment before it can then still be undone.
    ///
    /// After an error that may be retried, the write may yet take effect, so it stays recorded.
    pub async fn apply_if_refused(self, manager: &Manager, error: &ApiError) {
        if !error.retryable
            && let Err(e) = store(manager, self.0).await
        {
            tracing::warn!("a refused change stays in the record of its deployment: {e}");
        }
    }
}

/// Records a write before it is proposed. A rollback skips a recorded write that never took effect, but could not know
/// of an unrecorded one.
///
/// `deployment` is the number that the client has given its deployment. A write without one affects the record only
/// if it removes the service, or starts one that a deployment has stopped.
pub async fn record(
    manager: &Manager,
    deployment: Option<u64>,
    name: &Name,
    write: ServiceWrite<'_>,
) -> Result<Retraction, ApiError> {
    let find_edits = |state: &State| match deployment {
        Some(id) => records::record_write(state.secrets(), &state.intent(), id, name, write),
        None => records::record_write_by_hand(state.secrets(), &state.intent(), name, write),
    };
    if deployment.is_none() && !matches!(write, ServiceWrite::Remove) && manager.store.with(find_edits).is_empty() {
        // Most writes by hand change no record, and need not wait for the lock.
        return Ok(Retraction::default());
    }

    let _editing = EDITING.lock().await;
    let (edits, inverse) = manager.store.with(|state| {
        let stored = state.secrets();
        let edits = find_edits(state);
        let inverse = edits
            .keys()
            .map(|key| (key.clone(), stored.get(key).cloned()))
            .collect();
        (edits, inverse)
    });
    store(manager, edits).await?;
    Ok(Retraction(inverse))
}

/// Returns the last deployment of `stack`.
pub fn read(manager: &Manager, stack: &str) -> Result<DeploymentRecord, ApiError> {
    manager.store.with(|state| records::read(state.secrets(), stack))
}

/// Lets the next deployment of `stack` begin a new record, even if it has the number of the last one.
pub async fn close(manager: &Manager, stack: &str) -> Result<(), ApiError> {
    let _editing = EDITING.lock().await;
    let edits = manager.store.with(|state| records::close(state.secrets(), stack));
    store(manager, edits).await
}

/// Returns the pushed image to which the rollback of its stack would return each service.
pub fn rollback_images(manager: &Manager) -> BTreeMap<Name, String> {
    manager.store.with(|state| records::rollback_images(state.secrets()))
}

/// Warns of each service that an unfinished deployment has stopped or removed.
pub fn problems(manager: &Manager) -> Vec<Problem> {
    manager.store.with(|state| {
        let intent = state.intent();
        let mut warnings = records::warn_of_stopped_services(state.secrets(), &intent);
        warnings.extend(records::warn_of_removed_services(state.secrets(), &intent));
        warnings
    })
}

async fn store(manager: &Manager, edits: Edits) -> Result<(), ApiError> {
    if !edits.is_empty() {
        manager.propose_here(rand::random(), Command::SetSecrets(edits)).await?;
    }
    Ok(())
}

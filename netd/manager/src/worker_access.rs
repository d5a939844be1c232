//! Reads and writes the setting `worker-access` in the log.

use cluster::state::{Command, Secret};
use model::{
    ApiError, NodeId,
    api::CallerRole,
    api::worker_access::{KEY, confined, from_stored},
};

use crate::Manager;

/// The setting's entry among the secrets.
pub(crate) fn stored(role: CallerRole) -> (String, Secret) {
    (KEY.to_owned(), Secret(role.name().into()))
}

impl Manager {
    /// The highest role of a request that comes through a worker.
    pub fn worker_access(&self) -> CallerRole {
        self.store.with(|state| match state.intent().confines_workers() {
            true => CallerRole::Read,
            false => from_stored(state.secret(KEY)),
        })
    }

    /// The same for one worker, which may have a value of its own.
    pub fn access_of(&self, worker: NodeId) -> CallerRole {
        let own = self.store.with(|state| state.intent().fields.node(worker).access);
        own.unwrap_or_else(|| self.worker_access())
    }

    /// Refuses a read that may show another node's secrets.
    pub fn refuse_confined(&self, reader: NodeId, action: &str) -> Result<(), ApiError> {
        let intent = self.store.with(|state| state.intent());
        let Some(node) = intent.nodes.get(&reader).filter(|_| intent.is_confined(reader)) else {
            return Ok(());
        };
        let mut refusal = confined(&node.hostname, action);
        refusal.hint.insert_str(0, "the same command on a manager\n");
        Err(refusal)
    }

    /// Returns whether the value differs from the previous one.
    pub async fn set_worker_access(&self, role: CallerRole) -> Result<bool, ApiError> {
        let previous = self.worker_access();
        let (name, value) = stored(role);
        self.propose(Command::SetSecrets([(name, Some(value))].into())).await?;
        Ok(previous != role)
    }
}

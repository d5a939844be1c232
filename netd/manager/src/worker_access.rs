//! Reads and writes the setting `worker-access` in the log.

use cluster::state::{Command, Secret};
use model::{
    ApiError,
    api::CallerRole,
    api::worker_access::{KEY, from_stored},
};

use crate::Manager;

/// The setting's entry among the secrets.
pub(crate) fn stored(role: CallerRole) -> (String, Secret) {
    (KEY.to_owned(), Secret(role.name().into()))
}

impl Manager {
    /// The highest role of a request that comes through a worker.
    pub fn worker_access(&self) -> CallerRole {
        self.store.with(|state| from_stored(state.secret(KEY)))
    }

    /// Returns whether the value differs from the previous one.
    pub async fn set_worker_access(&self, role: CallerRole) -> Result<bool, ApiError> {
        let previous = self.worker_access();
        let (name, value) = stored(role);
        self.propose(Command::SetSecrets([(name, Some(value))].into())).await?;
        Ok(previous != role)
    }
}

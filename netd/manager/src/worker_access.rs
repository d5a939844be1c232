//! Reads and writes the setting `worker-access`, which limits what API requests made on a worker may do. A worker that
//! may only read is *confined*: it is not trusted with other nodes' data either.

use model::{
    ApiError, NodeId,
    api::CallerRole,
    api::worker_access::{KEY, confined, from_stored},
};
use netd_util::shell::Word;

use crate::Manager;

impl Manager {
    /// Returns the cluster's default for the highest role of a request that comes through a worker.
    pub fn worker_access(&self) -> CallerRole {
        self.store.with(|state| {
            let intent = state.intent();
            match intent.fields.cluster.worker_access {
                Some(role) => role,
                // A stored cluster may have the setting among the managers' secrets, and an annotation for `read`.
                None if intent.confines_workers() => CallerRole::Read,
                None => from_stored(state.secret(KEY)),
            }
        })
    }

    /// Returns the highest role for one worker, whose own setting overrides the default.
    pub fn access_of(&self, worker: NodeId) -> CallerRole {
        let own = self.store.with(|state| state.intent().fields.node(worker).access);
        own.unwrap_or_else(|| self.worker_access())
    }

    /// Fails if `reader` is confined. Call it before a read that may show another node's secrets. `action` describes
    /// that read in the error.
    pub fn refuse_confined(&self, reader: NodeId, action: &str) -> Result<(), ApiError> {
        let intent = self.store.with(|state| state.intent());
        if !intent.is_confined(reader) {
            return Ok(());
        }
        let Some(node) = intent.nodes.get(&reader) else {
            return Ok(());
        };

        let mut refusal = confined(&Word(&node.hostname).to_string(), action);
        refusal.hint.insert_str(0, "the same command on a manager\n");
        Err(refusal)
    }
}

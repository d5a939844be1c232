//! Reads and writes the setting `worker-access`, which limits what API requests made on a worker may do. A worker that
//! may only read is *confined*: it is not trusted with other nodes' data either.

use std::collections::BTreeMap;

use cluster::state::{Applied, Command, Secret};
use model::{
    ApiError, Intent, NodeId,
    api::CallerRole,
    api::worker_access::{KEY, confined, from_stored},
};
use netd_util::shell::Word;

use crate::{Changed, Condition, Manager};

impl Manager {
    /// Returns the cluster's default for the highest role of a request that comes through a worker.
    pub fn worker_access(&self) -> CallerRole {
        self.store.with(|state| {
            let intent = state.intent();
            match intent.fields.cluster.worker_access {
                Some(role) => role,
                // The format of 0.3 has no such field; see `change_with_older_worker_access`.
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

    /// Commits `command` and the setting in the format of 0.3, which has no field for it. There it is one of the
    /// managers' secrets, and an annotation tells the workers about `read`. No command of that format writes both.
    pub async fn change_with_older_worker_access(
        &self,
        role: CallerRole,
        command: Command,
        mut annotations: BTreeMap<String, Option<String>>,
    ) -> Result<Changed, ApiError> {
        let previous = self.worker_access();
        let mark = (role == CallerRole::Read).then(|| "true".to_owned());
        annotations.insert(Intent::CONFINES_WORKERS.to_owned(), mark);
        let prepare = async { Ok::<_, ApiError>(command.annotated(annotations)) };
        let mut changed = self.change(&Condition::None, prepare).await?;

        // The log may refuse the other settings but never this one, so it comes last.
        let secret = (KEY.to_owned(), Some(Secret(role.name().into())));
        self.propose(Command::SetSecrets([secret].into())).await?;
        if previous != role {
            changed.applied = Applied::Done;
        }
        Ok(changed)
    }
}

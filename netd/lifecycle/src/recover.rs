//! Recovers a cluster that has lost the majority of its managers, from the Raft log of a surviving one.

use std::{sync::Arc, time::Duration};

use cluster::state::NewNode;
use model::{ApiError, Code, Intent, NodeId, api::AloneAnswer, intent::Role};
use netd_manager::store::{Store, StoreError};
use netd_util::shell::Word;
use tokio::time::timeout;

use crate::{Daemon, log_dir};

/// How long the other managers have to show that there is a majority.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Display names of all managers except `me`.
pub(crate) fn other_managers(intent: &Intent, me: Option<NodeId>) -> Vec<String> {
    let managers = intent
        .nodes
        .iter()
        .filter(|(id, node)| node.role == Role::Manager && Some(**id) != me);
    managers.map(|(id, node)| format!("{} ({id})", node.hostname)).collect()
}

/// Runs a step of the recovery that blocks on the disk.
async fn run_on_log(step: impl FnOnce() -> Result<(), StoreError> + Send + 'static) -> Result<(), ApiError> {
    const OUTCOME: &str = "the recovery has failed, and this manager keeps its old log";
    let result = netd_support::sync::spawn_blocking(step)
        .await
        .map_err(|e| ApiError::internal(OUTCOME, e))?;

    result.map_err(|cause| match &cause {
        StoreError::MountPoint(dir) => ApiError {
            hint: format!(
                "stop netd, move the files in {dir} into a new subdirectory, set cluster.log_dir to that, \
                 start netd, and repeat the command"
            ),
            ..ApiError::internal(OUTCOME, &cause)
        },
        StoreError::ExchangeNotSynced { old_log, .. } => ApiError {
            hint: format!(
                "check the disk, then: sync -f {old_log}\nonce that succeeds, delete {old_log}",
                old_log = Word(&old_log)
            ),
            ..ApiError::internal("the recovery is saved, but a power cut may undo it", &cause)
        },
        _ => ApiError::internal(OUTCOME, &cause),
    })
}

impl Daemon {
    /// Restarts the cluster from this manager's log, with no other managers. Refuses while a majority still answers.
    pub async fn recover(self: &Arc<Self>) -> Result<AloneAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        let member = self.cluster()?;
        let manager = member.manager()?;
        let before = member.intent();
        let former = other_managers(&before, Some(member.me));
        if let Ok(Ok(_)) = timeout(QUORUM_TIMEOUT, manager.settle()).await {
            return Err(ApiError::new(
                Code::Conflict,
                "a majority of the managers answers: the cluster does not need recovery",
                "netctl cluster members\nnetctl node demote NODE",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }

        let node = before.nodes.get(&member.me).cloned();
        let node = node.ok_or_else(|| ApiError::internal("this node", "it is not in its own log"))?;
        let me = NewNode {
            hostname: node.hostname,
            role: Role::Manager,
            key: node.key,
            rpc: Some(member.rpc_addr().to_string()),
        };
        drop(manager);

        let dir = self.config.log_dir();
        let key = log_dir::log_key(&self.vault)?;
        let rehearsal = run_on_log({
            let dir = dir.clone();
            let me = me.clone();
            move || Store::rehearse_recovery(&dir, key, &me)
        });
        rehearsal.await?;

        self.suspend_member(member).await?;
        let rebuilt = run_on_log(move || Store::recover(&dir, key, &me)).await;

        // Resume even after a failure, since the directory always holds a whole log, old or new.
        let member = self.resume_member().await.map_err(|mut error| {
            // The user must know whether to repeat the recovery after the restart.
            let outcome = match &rebuilt {
                Ok(()) => "the recovery is saved, and takes effect when netd starts",
                Err(failure) => failure.message.as_str(),
            };
            error.message = format!("{}; {outcome}", error.message);
            self.exit_for_restart(error)
        })?;
        rebuilt?;

        tracing::warn!(?former, "the cluster was re-created with this node as its only manager");
        Ok(AloneAnswer {
            cluster: member.intent().cluster.clone(),
            node: member.me,
            revision: member.intent().revision,
            former,
            raised_from: None,
        })
    }
}

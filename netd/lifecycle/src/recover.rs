//! Recovers a cluster that has lost the majority of its managers, from the Raft log of a surviving one.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cluster::state::NewNode;
use model::{ApiError, Code, Intent, NodeId, api::AloneAnswer, intent::Role};
use netd_identity::Credentials;
use netd_manager::store::Store;
use tokio::time::timeout;

use crate::{Daemon, log_dir, member::MemberStart};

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

        tracing::warn!(?former, "the cluster was re-created with this node as its only manager");
        // Local tasks keep running, so watchers must not see empty assignments.
        self.restarting.store(true, Ordering::Release);
        self.cluster.send_replace(None);
        member.stop().await;
        drop(member);

        let dir = self.config.log_dir();
        let key = log_dir::log_key(&self.vault)?;
        let rebuilt = netd_sync::spawn_blocking(move || Store::recover(&dir, key, &me));
        let rebuilt = rebuilt.await.map_err(|e| ApiError::internal("the log", e))?;

        // Resume even after a failure: the old log is unchanged.
        let credentials =
            Credentials::load(&self.vault)?.ok_or_else(|| ApiError::internal("this node's identity", "it is gone"))?;
        let member = self.start_member(credentials, MemberStart::FromDisk).await?;
        rebuilt.map_err(|e| ApiError::internal("the log", e))?;
        Ok(AloneAnswer {
            cluster: member.intent().cluster.clone(),
            node: member.me,
            revision: member.intent().revision,
            former,
        })
    }
}

//! Implements `netctl cluster leave`, which takes this node out of its cluster.

use std::{sync::Arc, time::Duration};

use model::{
    ApiError, Code,
    api::{CallerRole, RoleChange},
    intent::Role,
    problem::Problem,
};
use tower::ServiceExt;

use crate::{Daemon, member::ClusterMember};

/// Longest wait for this node to see its own demotion.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;

fn unload_error(cause: Problem) -> ApiError {
    ApiError::internal(
        "left the cluster, but the kernel still holds objects that netd created",
        cause,
    )
}

/// Refuses to let the only manager leave while the cluster has other nodes.
fn ensure_no_other_nodes(count: usize) -> Result<(), ApiError> {
    if count == 0 {
        return Ok(());
    }
    let message = format!("this node is the only manager, and {count} other nodes would be left without one");
    let hint = "netctl node promote NODE\nif the cluster is to end, with all its services and secrets: netctl cluster leave --force";
    Err(ApiError::new(Code::Conflict, message, hint)
        .because("quorum")
        .about("node", "self"))
}

impl Daemon {
    /// Leaves the cluster: deregisters from the managers, removes netd's kernel objects and wipes the state.
    ///
    /// With `force`, it leaves even if it is locked or the only manager, or if no manager confirms.
    pub async fn leave(self: &Arc<Self>, force: bool) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        if force && self.vault.locked().is_some() {
            return self.leave_locked().await;
        }
        if self.duplicate.borrow().is_some() {
            return self.reset_copy();
        }

        let member = self.cluster()?;
        let notified = self.notify_managers(&member, force).await;
        if let Err(e) = notified {
            if !force {
                return Err(e);
            }
            tracing::warn!("leaving without the managers' confirmation: {}", e.message);
        }

        self.cluster.send_replace(None);
        member.withdraw_announcement().await;
        let unloaded = member.stop_and_unload().await;
        self.wipe_state()?;
        unloaded.map_err(unload_error)
    }

    /// Leaves the cluster without notifying it, for a locked manager whose key is lost.
    async fn leave_locked(&self) -> Result<(), ApiError> {
        let unloaded = match self.locked.lock().await.take() {
            Some(subsystems) => subsystems.stop_and_unload().await,
            None => Ok(()),
        };
        self.wipe_state()?;
        // Watchers of assignments now get an empty list.
        self.cluster.send_replace(None);
        unloaded.map_err(unload_error)
    }

    /// Notifies the managers. A manager is demoted first, so that the others keep their quorum.
    async fn notify_managers(self: &Arc<Self>, member: &Arc<ClusterMember>, force: bool) -> Result<(), ApiError> {
        let intent = member.intent();
        if member.role() == Role::Manager {
            let other_nodes = || intent.nodes.iter().filter(|(id, _)| **id != member.me);
            let is_only_manager = other_nodes().all(|(_, node)| node.role != Role::Manager);
            if is_only_manager {
                if !force {
                    ensure_no_other_nodes(other_nodes().count())?;
                }
                // No manager is left to notify.
                return Ok(());
            }
            self.demote_self(member, force).await?;
        }

        member.floating().hand_over().await;
        member.announce_leave().await.map_err(|e| {
            ApiError::new(
                Code::Unavailable,
                format!("no manager could be notified: {}", e.message),
                "netctl status\n\
                 if the managers are gone for good, or have removed this node: netctl cluster leave --force",
            )
        })
    }

    /// Asks the leader to make this node a worker, and waits until its manager has stopped.
    async fn demote_self(self: &Arc<Self>, member: &Arc<ClusterMember>, force: bool) -> Result<(), ApiError> {
        let change = RoleChange {
            role: Role::Worker,
            force,
        };
        let body = serde_json::to_vec(&change).map_err(|e| ApiError::internal("demoting this node", e))?;
        let request = axum::http::Request::post(format!("/v1/nodes/{}/role", member.me.in_path()))
            .extension(CallerRole::Administer)
            .body(axum::body::Body::from(body))
            .map_err(|e| ApiError::internal("demoting this node", e))?;

        // Go through the API router, which forwards to the leader.
        let response = match (self.plugins.router)(self.clone()).oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        };
        if !response.status().is_success() {
            let body = axum::body::to_bytes(response.into_body(), MAX_ERROR_BODY_BYTES)
                .await
                .unwrap_or_default();
            return Err(serde_json::from_slice(&body)
                .unwrap_or_else(|_| ApiError::internal("demoting this node", "no reason was given")));
        }

        if member.wait_for_role(Role::Worker, DEMOTION_TIMEOUT).await {
            return Ok(());
        }
        Err(ApiError::new(
            Code::NotConverged,
            "the managers removed this node, but it has not been notified",
            "netctl cluster leave",
        ))
    }
}

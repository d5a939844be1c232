//! Locks and unlocks a manager.
//!
//! With autolock, a manager's secrets are sealed (encrypted) on its disk. After a restart it runs as a
//! [`LockedManager`] until an operator supplies the unlock key.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use model::{ApiError, Code, api::ClusterUnlock};
use netd_identity::{IdentityError, LockedNode, UnlockKey};
use netd_util::IgnorePoison;

use crate::{Daemon, locked::LockedManager, member::ClusterMember};

/// The rate limiter counts all unlock attempts under this address: the socket has only one user.
const LOCAL_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

impl Daemon {
    /// Keeps forwarding while waiting for the unlock key.
    pub(crate) async fn start_locked(self: &Arc<Self>, node: &LockedNode) -> anyhow::Result<()> {
        tracing::warn!(node = %node.node, cluster = %node.cluster, "this manager is locked; try: netctl cluster unlock");
        let subsystems = LockedManager::start(&self.config, node, self.plugins.open_datapath)
            .await
            .map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;

        let mut reconciled = subsystems.reconciled();
        let daemon = self.clone();
        netd_support::sync::spawn(async move {
            if reconciled.wait_for(|status| status.is_ready()).await.is_ok() {
                daemon.locked_ready.send_replace(true);
            }
        });
        *self.locked.lock().await = Some(subsystems);
        Ok(())
    }

    /// Unseals this manager's secrets and resumes its membership. A wrong key changes nothing.
    pub async fn unlock(self: &Arc<Self>, request: ClusterUnlock) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        if self.vault.locked().is_none() {
            return Err(
                ApiError::new(Code::Conflict, "this node is not locked", "netctl status")
                    .because("wrong_state")
                    .about("node", "self"),
            );
        }

        self.unlock_vault(&request.key).await?;
        tracing::info!("unlocked");

        if let Some(subsystems) = self.locked.lock().await.take() {
            subsystems.stop().await;
        }

        // After a failure, the daemon is neither locked nor running. A restart comes up locked.
        self.resume_member().await.map_err(|e| self.exit_for_restart(e))?;
        Ok(())
    }

    /// Tries a key, with a rate limit on wrong ones. On success the daemon counts as restarting.
    async fn unlock_vault(&self, key: &str) -> Result<(), ApiError> {
        let limiter = || self.unlock_limiter.lock().ignore_poison();
        if !limiter().allows_attempt(Instant::now(), LOCAL_CLIENT) {
            return Err(ApiError::new(
                Code::Unavailable,
                "too many wrong unlock keys were tried",
                "again in a minute",
            ));
        }

        let key: UnlockKey = key.parse()?;
        let vault = self.vault.clone();
        // Between unsealing and starting the subsystems, the node must not seem to be in no cluster.
        self.restarting.store(true, Ordering::Release);
        let opened = netd_support::sync::spawn_blocking(move || vault.unlock(&key)).await;
        if !matches!(opened, Ok(Ok(()))) {
            self.restarting.store(false, Ordering::Release);
        }

        let opened = opened.map_err(|e| ApiError::internal("unlocking", e))?;
        if matches!(opened, Err(IdentityError::WrongKey { .. })) {
            limiter().record_failure(Instant::now(), LOCAL_CLIENT);
            tracing::warn!("a wrong unlock key was tried");
        }
        Ok(opened?)
    }

    /// Seals or unseals this manager's disk immediately.
    pub async fn seal(&self, member: &ClusterMember, key: Option<UnlockKey>) -> Result<(), ApiError> {
        member.seal(key).await
    }
}

impl ClusterMember {
    /// Seals this node's disk with `key`, or unseals it for `None`.
    pub async fn seal(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        self.node.seal(key).await
    }

    /// Unseals the disk after a demotion, since a worker holds no secrets that justify an unlock key.
    pub(crate) async fn unseal(&self) -> Result<(), ApiError> {
        if self.credentials().vault().is_sealed() {
            self.seal(None).await
        } else {
            Ok(())
        }
    }
}

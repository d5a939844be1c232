//! Locks and unlocks a manager.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use model::{ApiError, Code, api::ClusterUnlock};
use netd_identity::{Credentials, IdentityError, LockedNode, UnlockKey};
use netd_util::IgnorePoison;

use crate::{Daemon, locked::LockedManager, member::ClusterMember};

/// The rate limiter counts all unlock attempts under this address: the socket has only one user.
const LOCAL_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

impl Daemon {
    /// Keeps forwarding while waiting for the unlock key.
    pub(crate) async fn start_locked(self: &Arc<Self>, about: &LockedNode) -> anyhow::Result<()> {
        tracing::warn!(node = %about.node, cluster = %about.cluster, "this manager is locked; try: netctl cluster unlock");
        let subsystems = LockedManager::start(&self.config, about, self.plugins.open_datapath)
            .await
            .map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;
        let mut reconciled = subsystems.reconciled();
        let daemon = self.clone();
        tokio::spawn(async move {
            if reconciled.wait_for(|s| s.writes.runs > 0).await.is_ok() {
                daemon.locked_ready.send_replace(true);
            }
        });
        *self.locked.lock().await = Some(subsystems);
        Ok(())
    }

    /// Unseals this manager's secrets and resumes its membership. A wrong key changes nothing.
    pub async fn unlock(self: &Arc<Self>, req: ClusterUnlock) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        if self.vault.locked().is_none() {
            return Err(
                ApiError::new(Code::Conflict, "this node is not locked", "netctl status")
                    .because("wrong_state")
                    .about("node", "self"),
            );
        }
        let limiter = || self.unlock_limiter.lock().ignore_poison();
        if !limiter().open(Instant::now(), LOCAL_CLIENT) {
            return Err(ApiError::new(
                Code::Unavailable,
                "too many wrong unlock keys were tried",
                "again in a minute",
            ));
        }
        let key: UnlockKey = req.key.parse()?;
        let vault = self.vault.clone();
        // Covers the gap between unsealing and starting the subsystems.
        self.restarting.store(true, Ordering::Release);
        let opened = tokio::task::spawn_blocking(move || vault.unlock(&key)).await;
        if !matches!(opened, Ok(Ok(()))) {
            self.restarting.store(false, Ordering::Release);
        }
        if let Err(e) = opened.map_err(|e| ApiError::internal("unlocking", e))? {
            if matches!(e, IdentityError::WrongKey { .. }) {
                limiter().failed(Instant::now(), LOCAL_CLIENT);
                tracing::warn!("a wrong unlock key was tried");
            }
            return Err(e.into());
        }
        tracing::info!("unlocked");
        if let Some(subsystems) = self.locked.lock().await.take() {
            subsystems.stop().await;
        }
        let credentials = Credentials::load(&self.vault)?.ok_or_else(|| {
            ApiError::internal(
                "this node's credentials",
                "they are missing; hint: restore the state directory, or begin anew: netctl cluster leave --force",
            )
        })?;
        if let Err(e) = self.start_member(credentials, None, None).await {
            // Neither locked nor running: exit, so that a restart comes up locked.
            let _ = self
                .fatal
                .send(format!("unlocked, but not in the cluster: {}", e.message))
                .await;
            return Err(e);
        }
        Ok(())
    }

    /// Seals or unseals this manager's disk immediately.
    pub async fn seal(&self, c: &ClusterMember, key: Option<UnlockKey>) -> Result<(), ApiError> {
        c.seal(key).await
    }
}

impl ClusterMember {
    /// Seals this node's disk with `key`, or unseals it for `None`.
    pub async fn seal(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        self.node.seal(key).await
    }

    /// A worker holds no secrets that justify an unlock key.
    pub(crate) async fn unseal(&self) -> Result<(), ApiError> {
        if self.credentials().vault().is_sealed() {
            self.seal(None).await
        } else {
            Ok(())
        }
    }
}

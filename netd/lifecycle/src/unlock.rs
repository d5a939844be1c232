//! Locks and unlocks a manager, and renews a node's certificate with a token.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant, SystemTime},
};

use model::{
    ApiError, Code,
    api::{ClusterRenew, ClusterUnlock},
    intent::Availability,
};
use netd_agent::join_client::{self, JoinOffer};
use netd_identity::{Credentials, IdentityError, Issued, LockedNode, PeerId, UnlockKey};
use tokio::time::timeout;

use crate::{Daemon, locked::Locked, member::ClusterMember, resolve};

/// The rate limiter counts all unlock attempts under this address: the socket has only one user.
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Longest wait for a new certificate to be installed.
const TAKEN: Duration = Duration::from_secs(5);

impl Daemon {
    /// Keeps forwarding while waiting for the unlock key.
    pub(crate) async fn stay_locked(self: &Arc<Self>, about: &LockedNode) -> anyhow::Result<()> {
        tracing::warn!(node = %about.node, cluster = %about.cluster, "this manager is locked; try: netctl cluster unlock");
        let subsystems = Locked::start(&self.config, about, self.plugins.open_datapath)
            .await
            .map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;
        let mut reconciled = subsystems.reconciled();
        let daemon = self.clone();
        tokio::spawn(async move {
            if reconciled.wait_for(|s| s.writes.runs > 0).await.is_ok() {
                daemon.stands.send_replace(true);
            }
        });
        *self.locked.lock().await = Some(subsystems);
        Ok(())
    }

    /// Unseals this manager's secrets and resumes its membership. A wrong key changes nothing.
    pub async fn unlock(self: &Arc<Self>, req: ClusterUnlock) -> Result<(), ApiError> {
        let _turn = self.changing.lock().await;
        if self.vault.locked().is_none() {
            return Err(
                ApiError::new(Code::Conflict, "this node is not locked", "netctl status")
                    .because("wrong_state")
                    .about("node", "self"),
            );
        }
        let gate = || self.tries.lock().unwrap_or_else(|e| e.into_inner());
        if !gate().open(Instant::now(), HERE) {
            return Err(ApiError::new(
                Code::Unavailable,
                "too many wrong unlock keys were tried",
                "again in a minute",
            ));
        }
        let key: UnlockKey = req.key.parse()?;
        let vault = self.vault.clone();
        // Covers the gap between unsealing and starting the subsystems.
        self.between.store(true, Ordering::Release);
        let opened = tokio::task::spawn_blocking(move || vault.unlock(&key)).await;
        if !matches!(opened, Ok(Ok(()))) {
            self.between.store(false, Ordering::Release);
        }
        if let Err(e) = opened.map_err(|e| ApiError::internal("unlocking", e))? {
            if matches!(e, IdentityError::WrongKey { .. }) {
                gate().failed(Instant::now(), HERE);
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
        if let Err(e) = self.enter(credentials, None, None).await {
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

    /// Leaves the cluster without notifying it, for a locked manager whose key is lost.
    pub(crate) async fn leave_locked(&self) -> Result<(), ApiError> {
        let cleared = match self.locked.lock().await.take() {
            Some(subsystems) => subsystems.clear().await,
            None => Ok(()),
        };
        self.wipe()?;
        // Watchers of assignments now get an empty list.
        self.cluster.send_replace(None);
        cleared.map_err(|e| {
            ApiError::internal(
                "left the cluster, but the kernel still holds objects that netd created",
                e,
            )
        })
    }

    /// Gets a new certificate with a token, when the old certificate or its CA is too old for normal renewal. Keeps all
    /// other state.
    pub async fn renew(&self, req: ClusterRenew) -> Result<(), ApiError> {
        let _turn = self.changing.lock().await;
        let c = self.cluster()?;
        let token = req.token.parse()?;
        let all = resolve::resolve(&[req.addr], self.config.cluster.listen.port()).await?;
        let to = *all.first().ok_or_else(|| resolve::nobody(&[]))?;
        let offer = JoinOffer {
            hostname: &self.hostname,
            rpc: c.rpc_addr(),
            availability: Availability::default(),
        };
        let (new, ..) = join_client::prove_anew(&token, to, &c.key, &offer).await?;
        c.proved(new).await
    }
}

impl ClusterMember {
    /// Seals this node's disk with `key`, or unseals it for `None`.
    pub async fn seal(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        self.node.seal(key).await
    }

    /// A worker holds no secrets that justify an unlock key.
    pub(crate) async fn unseal(&self) -> Result<(), ApiError> {
        match self.vault.is_sealed() {
            true => self.seal(None).await,
            false => Ok(()),
        }
    }

    /// Installs newly issued credentials for this node.
    async fn proved(&self, new: Credentials) -> Result<(), ApiError> {
        let old = Credentials::load(&self.vault)?
            .ok_or_else(|| ApiError::internal("this node's credentials", "they are missing"))?;
        if (&new.cluster, new.node) != (&old.cluster, old.node) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "the manager knows this node's key as {} of cluster {}, here it is {} of {}",
                    new.node, new.cluster, old.node, old.cluster
                ),
                "a manager of this node's cluster; if the node was removed: netctl cluster leave --force, then join",
            )
            .because("wrong_state")
            .about("node", "self"));
        }
        let until = PeerId::of_pem(&new.certificate)?.until;
        let until = until
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        self.renewed.send_replace(Some(Issued {
            certificate: new.certificate,
            ca: new.ca,
            issuer: new.issuer,
            role: new.role,
        }));
        let mut holding = self.holding.subscribe();
        let taken = timeout(TAKEN, holding.wait_for(|h| h.until == until)).await;
        match taken {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::internal(
                "the new certificate",
                "it was not accepted; the log says why",
            )),
        }
    }
}

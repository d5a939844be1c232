//! Changes the cluster's secrets: tokens, the CA, gossip keys and the unlock key.
//!
//! The leader proposes the steps that [`cluster::key_rotation`] decides. The log refuses a step if the secrets have
//! changed meanwhile, so the leader may change at any point.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant},
};

use cluster::{
    key_rotation::{CaPhase, GossipPhase, KeyHolder, key_holders},
    state::{Command, Secret, State},
};
use model::{
    ApiError, Code, NodeId,
    api::{CaRotate, CaView, CustodyView, GossipKeysView, RootView},
    intent::{Intent, Role},
};
use netd_identity::{ClusterSecrets, IdentityError, Root, UnlockKey, Vault};
use netd_liveness::watchdog::with_keepalive;
use netd_util::IgnorePoison;

use crate::{Manager, store::Store};

/// Check interval when nothing changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between checks.
const MIN_CHECK_PAUSE: Duration = Duration::from_millis(50);
/// Attempts when concurrent changes of the secrets conflict.
const MAX_ATTEMPTS: usize = 5;

/// A consistent read of the secrets in the log.
pub struct SecretsSnapshot {
    pub secrets: ClusterSecrets,
    /// Index of their last change.
    seen: u64,
    /// Index of the last removal of a node.
    pub removed_at: u64,
    /// The encoded secrets as they were read, to find out what a caller has changed.
    old: BTreeMap<String, Option<Vec<u8>>>,
}

/// Caches the decoded secrets, which every joining or renewing node needs.
#[derive(Debug, Default)]
pub(crate) struct SecretsCache(Mutex<Option<(u64, Arc<ClusterSecrets>)>>);

impl SecretsCache {
    /// Returns the secrets, decoding them only if they have changed.
    pub(crate) fn now(&self, store: &Store) -> Result<Arc<ClusterSecrets>, ApiError> {
        let mut last = self.0.lock().ignore_poison();
        let read = store.with(|state: &State| match &*last {
            Some((at, secrets)) if *at == state.secrets_at() => Ok((*at, secrets.clone())),
            _ => ClusterSecrets::from_map(|name| state.secret(name)).map(|new| (state.secrets_at(), Arc::new(new))),
        })?;
        *last = Some(read.clone());
        Ok(read.1)
    }
}

pub(crate) fn read_secrets(store: &Store) -> Result<SecretsSnapshot, ApiError> {
    let read = store.with(|state: &State| {
        let secrets = ClusterSecrets::from_map(|name| state.secret(name))?;
        let old = secrets.to_map()?;
        Ok::<_, IdentityError>(SecretsSnapshot {
            secrets,
            seen: state.secrets_at(),
            removed_at: state.removed_at(),
            old,
        })
    });
    Ok(read?)
}

/// Estimates current log time: the log's last timestamp plus the local time since it was first read.
#[derive(Debug)]
pub(crate) struct LogClock {
    base_ms: u64,
    since: Instant,
}

impl LogClock {
    pub(crate) fn new(store: &Store) -> LogClock {
        LogClock {
            base_ms: store.with(State::now_ms),
            since: Instant::now(),
        }
    }

    pub(crate) fn now_ms(&self, store: &Store) -> u64 {
        let passed = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        store.with(State::now_ms).max(self.base_ms.saturating_add(passed))
    }
}

fn diff_secrets(
    old: BTreeMap<String, Option<Vec<u8>>>,
    new: BTreeMap<String, Option<Vec<u8>>>,
) -> BTreeMap<String, Option<Secret>> {
    new.into_iter()
        .filter(|(name, value)| old.get(name) != Some(value))
        .map(|(name, value)| (name, value.map(Secret)))
        .collect()
}

impl Manager {
    /// Changes the secrets, retrying on conflict. The closure returns `Ok(None)` if no change is needed.
    pub async fn change_secrets<T>(
        &self,
        mut change: impl FnMut(&mut SecretsSnapshot) -> Result<Option<T>, ApiError>,
    ) -> Result<Option<T>, ApiError> {
        for _ in 0..MAX_ATTEMPTS {
            let mut snapshot = read_secrets(&self.store)?;
            let Some(out) = change(&mut snapshot)? else {
                return Ok(None);
            };
            let command = Command::ReplaceSecrets {
                seen: snapshot.seen,
                secrets: diff_secrets(snapshot.old, snapshot.secrets.to_map()?),
                trust: snapshot.secrets.trust(),
            };
            match self.propose(command).await {
                Ok(_) => return Ok(Some(out)),
                Err(e) if e.code == Code::Conflict => {}
                Err(e) => return Err(e),
            }
        }
        Err(ApiError::new(
            Code::Unavailable,
            "other requests keep changing the cluster's secrets",
            "the same command again",
        ))
    }

    /// The join token for a role.
    pub fn token(&self, role: Role) -> Result<String, ApiError> {
        Ok(read_secrets(&self.store)?.secrets.token(role)?.to_string())
    }

    /// Revokes a role's join token and returns the new one.
    pub async fn rotate_token(&self, role: Role) -> Result<String, ApiError> {
        self.change_secrets(|snapshot| {
            snapshot.secrets.rotate_token(role)?;
            Ok(Some(()))
        })
        .await?;
        tracing::info!(?role, "rotated the join token: the old one is invalid");
        self.token(role)
    }

    /// Starts a CA rotation, to a generated root or to one whose key an external signer holds.
    pub async fn rotate_ca(&self, intent: &Intent, request: &CaRotate) -> Result<(), ApiError> {
        if self.took_effect().is_some() {
            return Ok(());
        }

        let given = match (&request.ca_cert, &request.ca_key) {
            (None, None) => None,
            (Some(cert), None) => Some(Root::from_pem(cert)?),
            (Some(cert), Some(key)) => Some(Root::from_pem(cert)?.with_key(key)?),
            (None, Some(_)) => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "the key of a CA needs its certificate",
                    "netctl cluster ca rotate --ca-cert root.pem --ca-key root.key",
                ));
            }
        };
        if given.as_ref().is_some_and(|root| !root.has_key()) && intent.settings.external_ca.is_empty() {
            return Err(ApiError::new(
                Code::Conflict,
                "a CA certificate without its key needs an external signer, and none is set",
                "netctl cluster update external-ca=url=https://ca.example.net/sign",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }

        let now_ms = self.clock.now_ms(&self.store);
        self.change_secrets(|snapshot| {
            snapshot
                .secrets
                .ca
                .begin_rotation(&intent.cluster, given.clone(), now_ms)?;
            Ok(Some(()))
        })
        .await?;
        tracing::info!("a change of the CA has begun");
        Ok(())
    }

    /// The unlock key, made if there is none yet and `autolock` asks for one.
    pub async fn unlock_key(&self, intent: &Intent, rotate: bool) -> Result<UnlockKey, ApiError> {
        if !intent.settings.autolock {
            return Err(ApiError::new(
                Code::Conflict,
                "autolock is off: there is no unlock key",
                "netctl cluster update autolock=true",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }
        self.new_unlock_key(rotate).await?;
        let made = read_secrets(&self.store)?.secrets.unlock;
        made.ok_or_else(|| ApiError::internal("the unlock key", "autolock was switched off meanwhile"))
    }

    /// Creates an unlock key if there is none or `replace` is set. Each manager reseals its disk when it sees the key.
    async fn new_unlock_key(&self, replace: bool) -> Result<(), ApiError> {
        let key = UnlockKey::create()?;
        self.change_secrets(|snapshot| {
            // Keep a key created meanwhile: a user may already have been shown it.
            if snapshot.secrets.unlock.is_some() && !replace {
                return Ok(None);
            }
            snapshot.secrets.unlock = Some(key.clone());
            Ok(Some(()))
        })
        .await?;
        Ok(())
    }

    /// The status of the CA, gossip keys and certificates.
    pub fn key_status(&self) -> Result<CustodyView, ApiError> {
        let intent = self.node.intent();
        let snapshot = read_secrets(&self.store)?;
        let nodes = self.key_holders(&intent);
        let now = self.clock.now_ms(&self.store);
        let secrets = &snapshot.secrets;
        let seconds_since = |since_ms: u64| now.saturating_sub(since_ms) / 1000;
        let root = |r: &Root| RootView {
            fingerprint: r.fingerprint(),
            key_here: r.has_key(),
        };

        Ok(CustodyView {
            ca: CaView {
                signs: root(secrets.ca.root()),
                trusted: secrets.ca.trusted().into_iter().map(root).collect(),
                phase: secrets.ca.change.as_ref().map(|change| match change.phase {
                    CaPhase::Trust => "trust".to_owned(),
                    CaPhase::Renew => "renew".to_owned(),
                }),
                since_s: secrets.ca.change.as_ref().map(|change| seconds_since(change.since_ms)),
                waits_for: secrets.rotation().ca_waits(&nodes),
            },
            gossip: GossipKeysView {
                keys: secrets.gossip.keys().iter().map(|k| k.id).collect(),
                phase: secrets.gossip.phase.map(|p| match p {
                    GossipPhase::Receive => "receive".to_owned(),
                    GossipPhase::Send => "send".to_owned(),
                }),
                age_s: seconds_since(secrets.gossip.made_ms),
                waits_for: secrets.rotation().gossip_waits(&nodes),
            },
            autolock: secrets.unlock.is_some(),
            certificates: nodes
                .iter()
                .filter_map(|(id, n)| Some((*id, n.holds.as_ref()?.until)))
                .collect(),
        })
    }

    fn key_holders(&self, intent: &Intent) -> BTreeMap<NodeId, KeyHolder> {
        let facts = self.node.facts();
        let reports = self.dispatcher.snapshot();
        key_holders(intent, self.node.me, &facts.health, |id| {
            // A report from a closed stream may be stale.
            let report = reports.get(&id).filter(|r| r.connected);
            report.map(|r| r.report.holds.clone())
        })
    }

    /// Seals or unseals this manager's keys on disk as the log requires. The leader then advances any rotation.
    async fn maintain_keys(&self) -> Result<(), ApiError> {
        let mut snapshot = read_secrets(&self.store)?;
        if vault_differs(&self.node.vault, snapshot.secrets.unlock.as_ref()) {
            // A freshly opened log may lack its newest entries. Catch up first, or keys could be unsealed, or sealed
            // with an old key. The next check retries.
            if self.settle().await.is_err() {
                return Ok(());
            }

            // A request may have stored a key and sealed the disk since the first read, so only a later one counts.
            snapshot = read_secrets(&self.store)?;
            let unlock = snapshot.secrets.unlock.clone();
            if vault_differs(&self.node.vault, unlock.as_ref()) {
                let sealed = unlock.is_some();
                with_keepalive(self.node.seal(unlock)).await?;
                tracing::info!(sealed, "applied autolock to this manager's keys on disk");
            }
        }

        if !self.leads() || model::format::is_held(&self.node.intent()) {
            return Ok(());
        }
        // An intent that is older than the secrets could lack the `autolock` that their unlock key was made for.
        self.advance_rotation(&self.node.intent(), &snapshot).await
    }

    /// Creates or removes the unlock key if `autolock` has changed. Otherwise proposes the rotation step that is due.
    async fn advance_rotation(&self, intent: &Intent, snapshot: &SecretsSnapshot) -> Result<(), ApiError> {
        match (intent.settings.autolock, &snapshot.secrets.unlock) {
            (true, None) => return self.new_unlock_key(false).await,
            (false, Some(_)) => return self.forget_unlock_key().await,
            _ => {}
        }

        let nodes = if snapshot.secrets.rotation().in_progress() {
            self.key_holders(intent)
        } else {
            BTreeMap::new()
        };
        let now_ms = self.clock.now_ms(&self.store);
        let due = |snapshot: &SecretsSnapshot| {
            snapshot
                .secrets
                .rotation()
                .next_step(now_ms, intent, snapshot.removed_at, &nodes)
        };
        let Some(step) = due(snapshot) else { return Ok(()) };

        self.change_secrets(|snapshot| {
            // Check again: the step may have been taken meanwhile.
            if due(snapshot) != Some(step) {
                return Ok(None);
            }
            snapshot.secrets.step(step, snapshot.removed_at, now_ms)?;
            tracing::info!(?step, "proposing a step of key rotation");
            Ok(Some(()))
        })
        .await?;
        Ok(())
    }

    /// Removes the unlock key, so that managers unseal their disks.
    pub async fn forget_unlock_key(&self) -> Result<(), ApiError> {
        self.change_secrets(|snapshot| {
            snapshot.secrets.unlock = None;
            Ok(Some(()))
        })
        .await?;
        Ok(())
    }
}

/// Takes rotation steps as they fall due, and seals this manager's disk as the log requires. Ends when the manager
/// stops.
pub(crate) async fn run(manager: Weak<Manager>) {
    let Some((mut intents, mut reports)) = manager
        .upgrade()
        .map(|manager| (manager.store.intent(), manager.dispatcher.changed()))
    else {
        return;
    };
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        let mut ticked = false;
        tokio::select! {
        r = intents.changed() => if r.is_err() { return },
                   r = reports.changed() => if r.is_err() { return },
                   _ = tick.tick() => ticked = true,
               }
        intents.mark_unchanged();
        reports.mark_unchanged();

        let Some(manager) = manager.upgrade() else {
            return;
        };
        // A new manager's log is empty until the leader fills it.
        if manager.store.with(|s| !s.is_initialised()) {
            continue;
        }
        if let Err(e) = manager.maintain_keys().await {
            tracing::warn!("cannot update the cluster's secrets: {}", e.message);
        }
        drop(manager);

        // Coalesce a burst of reports.
        if !ticked {
            let pause = MIN_CHECK_PAUSE.max(netd_rpc::report_interval(&intents.borrow()));
            with_keepalive(tokio::time::sleep(pause)).await;
        }
    }
}

fn vault_differs(vault: &Vault, unlock: Option<&UnlockKey>) -> bool {
    match unlock {
        None => vault.is_sealed(),
        Some(key) => !vault.is_sealed_with(key),
    }
}

#[cfg(test)]
mod tests {
    use cluster::state::{InitCluster, NewNode};

    use super::*;

    #[tokio::test]
    async fn secrets_are_read_anew_when_the_log_has_changed_them() {
        let dir = std::env::temp_dir().join(format!("netd-last-read-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        let first = ClusterSecrets::create("c1").unwrap();
        let given = first.to_map().unwrap().into_iter();
        let init = InitCluster {
            cluster: "0123456789abcdef0123456789abcdef".into(),
            node: NewNode {
                hostname: "host1".into(),
                role: Role::Manager,
                key: vec![1; 32],
                rpc: None,
            },
            settings: model::ClusterSettings {
                default_addr_pool6: Some("fd12:3456:789a::/48".parse().unwrap()),
                ..model::ClusterSettings::default()
            },
            default_network: model::NetworkSpec::default(),
            avoid: vec![],
            secrets: given.filter_map(|(k, v)| Some((k, Secret(v?)))).collect(),
        };
        let store = Store::create(&dir.join("raft"), [5; 32], init, crate::store::discarding_sender()).unwrap();
        let read = SecretsCache::default();
        let old = read.now(&store).unwrap();
        // Other log entries do not invalidate the cache.
        let id = model::NodeId(1);
        let availability = model::intent::Availability::Pause;
        let other = Command::UpdateNode {
            node: id,
            update: availability.into(),
        };
        store.propose(other).await.unwrap();
        assert!(Arc::ptr_eq(&old, &read.now(&store).unwrap()));
        let mut rotated = read_secrets(&store).unwrap();
        rotated.secrets.rotate_token(Role::Worker).unwrap();
        let command = Command::ReplaceSecrets {
            seen: rotated.seen,
            secrets: diff_secrets(rotated.old, rotated.secrets.to_map().unwrap()),
            trust: rotated.secrets.trust(),
        };
        store.propose(command).await.unwrap();
        let new = read.now(&store).unwrap();
        let (old_token, new_token) = (old.token(Role::Worker).unwrap(), new.token(Role::Worker).unwrap());
        assert_eq!(new.role_of(&old_token.secret), None);
        assert_eq!(new.role_of(&new_token.secret), Some(Role::Worker));
        store.shutdown().await;
        let _ = std::fs::remove_dir_all(&dir);
    }
}

//! Recovers a cluster with one manager, from a survivor's log or from a backup.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use cluster::state::{NewNode, State};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{AloneAnswer, BackupAnswer, Restore},
    intent::Role,
};
use netd_agent::address::AddressFlags;
use netd_identity::{ClusterSecrets, Credentials, Csr, NodeKey, Subject, Tls};
use netd_manager::{
    Manager,
    backup::{self, BackupContent},
    store::Store,
};
use tokio::{net::TcpStream, time::timeout};

use crate::{Daemon, log_dir};

/// How long the other managers have to show that there is a majority.
const QUORUM: Duration = Duration::from_secs(3);
/// How long a manager of a backup's cluster has to answer.
const ALIVE: Duration = Duration::from_secs(2);

/// Creates an encrypted backup of the managers' state.
pub async fn backup(m: &Manager, secret: &str) -> Result<BackupAnswer, ApiError> {
    let secret = decode(secret, "the passphrase")?;
    let (index, cluster, state) = m.store.with(|s| (s.applied(), s.intent().cluster.clone(), s.encode()));
    let content = BackupContent {
        cluster: cluster.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: state.map_err(|e| ApiError::internal("the state", e))?,
    };
    let sealed = tokio::task::spawn_blocking(move || backup::seal(&content, &secret));
    let file = sealed.await.map_err(|e| ApiError::internal("the backup", e))??;
    Ok(BackupAnswer {
        cluster,
        index,
        file: BASE64.encode(file),
    })
}

fn decode(text: &str, what: &str) -> Result<Vec<u8>, ApiError> {
    BASE64
        .decode(text)
        .map_err(|e| ApiError::new(Code::Invalid, format!("{what} is not valid base64: {e}"), ""))
}

/// Display names of all managers except `me`.
fn others(intent: &Intent, me: Option<NodeId>) -> Vec<String> {
    let managers = intent
        .nodes
        .iter()
        .filter(|(id, n)| n.role == Role::Manager && Some(**id) != me);
    managers.map(|(id, n)| format!("{} ({id})", n.hostname)).collect()
}

impl Daemon {
    /// Restarts the cluster from this manager's log, with no other managers.
    pub async fn recover(self: &Arc<Self>) -> Result<AloneAnswer, ApiError> {
        let _turn = self.changing.lock().await;
        let c = self.cluster()?;
        let m = c.manager()?;
        let before = c.intent();
        let former = others(&before, Some(c.me));
        if let Ok(Ok(_)) = timeout(QUORUM, m.settle()).await {
            return Err(ApiError::new(
                Code::Conflict,
                "a majority of the managers answers: the cluster does not need recovery",
                "netctl cluster members\nnetctl node demote NODE",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }
        let node = before.nodes.get(&c.me).cloned();
        let node = node.ok_or_else(|| ApiError::internal("this node", "it is not in its own log"))?;
        let me = NewNode {
            hostname: node.hostname,
            role: Role::Manager,
            key: node.key,
            rpc: Some(c.rpc_addr().to_string()),
        };
        drop(m);
        tracing::warn!(?former, "the cluster was re-created with this node as its only manager");
        // Local tasks keep running, so watchers must not see empty assignments.
        self.between.store(true, Ordering::Release);
        self.cluster.send_replace(None);
        c.stop().await;
        drop(c);
        let (dir, key) = (self.config.log_dir(), log_dir::log_key(&self.vault)?);
        let rebuilt = tokio::task::spawn_blocking(move || Store::recover(&dir, key, &me));
        let rebuilt = rebuilt.await.map_err(|e| ApiError::internal("the log", e))?;
        // Resume even after a failure: the old log is unchanged.
        let credentials =
            Credentials::load(&self.vault)?.ok_or_else(|| ApiError::internal("this node's identity", "it is gone"))?;
        let c = self.enter(credentials, None, None).await?;
        rebuilt.map_err(|e| ApiError::internal("the log", e))?;
        Ok(AloneAnswer {
            cluster: c.intent().cluster.clone(),
            node: c.me,
            revision: c.intent().revision,
            former,
        })
    }

    /// Restores a backup, with this node as the only manager.
    pub async fn restore(self: &Arc<Self>, req: Restore) -> Result<AloneAnswer, ApiError> {
        let _turn = self.changing.lock().await;
        if let Some(c) = self.cluster_now() {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this node is in cluster {}, as {}: a backup can be restored only on a node that is in no cluster",
                    c.intent().cluster,
                    c.me
                ),
                "netctl cluster leave",
            )
            .because("exists")
            .about("cluster", "self"));
        }
        let (file, secret) = (decode(&req.file, "the file")?, decode(&req.secret, "the passphrase")?);
        let opened = tokio::task::spawn_blocking(move || backup::open(&file, &secret));
        let content = opened.await.map_err(|e| ApiError::internal("the backup", e))??;
        let mut state = State::decode(&content.state).map_err(|e| ApiError::internal("the backup's state", e))?;
        let flags = AddressFlags {
            advertise: req.advertise_addr.as_deref(),
            ..AddressFlags::default()
        };
        let (addressing, now) = self.addressing(flags).await?;
        let rpc = now.rpc;
        let key = NodeKey::load_or_create(&self.vault)?;
        let before = state.intent();
        let former = others(&before, None);
        let me = NewNode {
            hostname: self.hostname.clone(),
            role: Role::Manager,
            key: key.public().to_vec(),
            rpc: Some(rpc.to_string()),
        };
        let (node, raft) = state.alone(&me)?;
        let secrets = ClusterSecrets::from_map(|name| state.secret(name))?;
        let csr = Csr::parse(&key.csr(&self.hostname)?)?;
        let who = Subject {
            cluster: before.cluster.clone(),
            node,
            role: Role::Manager,
        };
        let life = Duration::from_millis(before.settings.cert_expiry_ms);
        let issued = secrets.ca.sign(&csr, &who, life)?;
        let credentials = Credentials {
            cluster: before.cluster.clone(),
            node,
            role: Role::Manager,
            certificate: issued.certificate,
            ca: issued.ca,
            issuer: issued.issuer,
            gossip: secrets.gossip.keys().to_vec(),
            managers: before.nodes.values().filter_map(|n| n.rpc.clone()).collect(),
        };
        if !req.force {
            self.refuse_living(&before, &Tls::new(&credentials, &key)?, rpc).await?;
        }
        self.wipe_log()?;
        let (dir, log_key) = (self.config.log_dir(), log_dir::log_key(&self.vault)?);
        let entered = async {
            addressing.save(&self.config)?;
            let made = tokio::task::spawn_blocking(move || Store::restore(&dir, log_key, raft, &state));
            made.await
                .map_err(|e| ApiError::internal("the log", e))?
                .map_err(|e| ApiError::internal("the log", e))?;
            let c = self.enter(credentials.clone(), None, None).await?;
            self.begin_with(&credentials)?;
            Ok::<_, ApiError>(c)
        };
        let c = match entered.await {
            Ok(c) => c,
            Err(e) => {
                self.undo().await;
                return Err(e);
            }
        };
        Ok(AloneAnswer {
            cluster: c.intent().cluster.clone(),
            node: c.me,
            revision: c.intent().revision,
            former,
        })
    }

    /// Refuses to restore if an authenticated manager of that cluster answers, because the cluster would exist twice.
    async fn refuse_living(&self, intent: &Intent, tls: &Tls, mine: SocketAddr) -> Result<(), ApiError> {
        let managers = intent.nodes.values().filter(|n| n.role == Role::Manager);
        let addrs: Vec<SocketAddr> = managers.filter_map(|n| n.rpc.as_ref()?.parse().ok()).collect();
        let asks = addrs.into_iter().filter(|a| *a != mine).map(|addr| async move {
            let answered = timeout(ALIVE, async { tls.connect(TcpStream::connect(addr).await?).await }).await;
            matches!(answered, Ok(Ok(_))).then_some(addr)
        });
        let alive: Vec<String> = futures_util::future::join_all(asks)
            .await
            .into_iter()
            .flatten()
            .map(|a| a.to_string())
            .collect();
        if alive.is_empty() {
            return Ok(());
        }
        Err(ApiError::new(
            Code::Conflict,
            format!(
                "the cluster of this backup lives: managers answer at {}",
                alive.join(", ")
            ),
            "netctl cluster join TOKEN ADDR\nor stop them for good, then repeat this with --force",
        )
        .because("wrong_state")
        .about("cluster", "self"))
    }
}

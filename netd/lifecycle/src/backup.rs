//! Creates a backup of the managers' state, and restores a cluster from one.
//!
//! A backup is the Raft state machine, encrypted with a passphrase. It includes the cluster's CA, so the restoring node
//! can issue its own certificate, which surviving nodes trust.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use cluster::{
    state::{NewNode, Restart, State},
    upgrade::end_of_hold,
};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{AloneAnswer, BackupAnswer, BackupView, Restore},
    intent::Role,
};
use netd_agent::address::{AddressFlags, NodeAddress, bind_rpc, rpc_listen};
use netd_identity::{ClusterSecrets, Credentials, Csr, NodeKey, Subject, Tls};
use netd_manager::{
    Manager,
    backup::{self, BackupContent},
    store::Store,
};
use netd_rpc::NodeAddresses;
use netd_util::clock::unix_ms;
use tokio::{net::TcpStream, time::timeout};

use crate::{ClusterMember, Daemon, log_dir, member::MemberStart, recover::other_managers, survivors};

/// How long a manager of a backup's cluster has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// This node's id until the restored log gives it one. Other nodes take it for a manager that has joined since.
const UNUSED_ID: NodeId = NodeId(u32::MAX as u64);

/// Creates an encrypted backup of the managers' state.
pub async fn backup(manager: &Manager, secret: &str) -> Result<BackupAnswer, ApiError> {
    let secret = decode_base64(secret, "the passphrase")?;

    // A large state takes long to encode. On a copy and on another thread, that holds up neither Raft nor the API.
    let store = manager.store.clone();
    let encoded = netd_support::sync::spawn_blocking(move || {
        let state = store.with(State::clone);
        (state.applied(), state.intent().cluster.clone(), state.encode())
    });
    let (index, cluster, state) = encoded.await.map_err(|e| ApiError::internal("the backup", e))?;

    let content = BackupContent {
        made_ms: Some(unix_ms()),
        cluster: cluster.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: state.map_err(|e| ApiError::internal("the state", e))?,
    };
    let sealed = netd_support::sync::spawn_blocking(move || backup::seal(&content, &secret));
    let file = sealed.await.map_err(|e| ApiError::internal("the backup", e))??;
    Ok(BackupAnswer {
        cluster,
        index,
        file: BASE64.encode(file),
    })
}

/// Decrypts and decodes a backup.
async fn open_backup(request: &Restore) -> Result<(BackupContent, State), ApiError> {
    let file = decode_base64(&request.file, "the file")?;
    let secret = decode_base64(&request.secret, "the passphrase")?;
    let opened = netd_support::sync::spawn_blocking(move || backup::open(&file, &secret));
    let content = opened.await.map_err(|e| ApiError::internal("the backup", e))??;
    let state = State::decode(&content.state).map_err(|e| ApiError::internal("the backup's state", e))?;
    Ok((content, state))
}

/// Summarises what a backup contains, without restoring it.
pub async fn preview_backup(request: &Restore) -> Result<BackupView, ApiError> {
    let (content, state) = open_backup(request).await?;
    let intent = state.intent();
    Ok(BackupView {
        cluster: content.cluster,
        version: content.version,
        made_ms: content.made_ms,
        changed_ms: intent
            .records
            .values()
            .map(|record| record.updated_ms)
            .max()
            .unwrap_or(0),
        revision: intent.revision,
        encryption: intent.fields.cluster.encryption_phase.sends_encrypted(),
        managers: describe_nodes(&intent, Role::Manager),
        workers: describe_nodes(&intent, Role::Worker),
        networks: intent.networks.keys().cloned().collect(),
        services: intent.services.keys().cloned().collect(),
        secrets: record_names(&intent, "secret/"),
        configs: record_names(&intent, "config/"),
    })
}

fn describe_nodes(intent: &Intent, role: Role) -> Vec<String> {
    intent
        .nodes
        .values()
        .filter(|node| node.role == role)
        .map(|node| match &node.rpc {
            Some(rpc) => format!("{} ({rpc})", node.hostname),
            None => node.hostname.clone(),
        })
        .collect()
}

fn record_names(intent: &Intent, prefix: &str) -> Vec<String> {
    intent
        .records
        .keys()
        .filter_map(|key| key.strip_prefix(prefix))
        .map(str::to_owned)
        .collect()
}

/// A manager's credentials, from the CA in the backup.
fn issue_manager_credentials(
    state: &State,
    csr: &Csr,
    node: NodeId,
    managers: &[String],
) -> Result<Credentials, ApiError> {
    let intent = state.intent();
    let secrets = ClusterSecrets::from_map(|name| state.secret(name))?;
    let subject = Subject {
        cluster: intent.cluster.clone(),
        node,
        role: Role::Manager,
    };
    let issued = secrets
        .ca
        .sign(csr, &subject, Duration::from_millis(intent.settings.cert_expiry_ms))?;
    Ok(Credentials {
        cluster: subject.cluster,
        node,
        role: Role::Manager,
        certificate: issued.certificate,
        ca: issued.ca,
        issuer: issued.issuer,
        gossip: secrets.gossip.keys().to_vec(),
        managers: managers.to_vec(),
    })
}

/// Whether a node of the cluster completes a TLS handshake at `addr` in time.
async fn answers_handshake(tls: &Tls, addr: SocketAddr) -> bool {
    let handshake = async { tls.connect(TcpStream::connect(addr).await?).await };
    matches!(timeout(PROBE_TIMEOUT, handshake).await, Ok(Ok(_)))
}

fn decode_base64(text: &str, what: &str) -> Result<Vec<u8>, ApiError> {
    BASE64
        .decode(text)
        .map_err(|e| ApiError::new(Code::Invalid, format!("{what} is not valid base64: {e}"), ""))
}

impl Daemon {
    /// Restores a backup, with this node as the only manager.
    pub async fn restore(self: &Arc<Self>, request: Restore) -> Result<AloneAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;

        // The backup is checked first, so that nobody leaves a cluster for a file that cannot be restored.
        let (_, mut state) = open_backup(&request).await?;
        if let Some(member) = self.cluster_now() {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this node is in cluster {}, as {}: a backup can be restored only on a node that is in no cluster",
                    member.intent().cluster,
                    member.me
                ),
                "restore on another host\nif this node's tasks and its state of the cluster may be deleted: netctl cluster leave",
            )
            .because("exists")
            .about("cluster", "self"));
        }

        // A locked manager and the copy of a node have no running member, but a log that the restore would delete.
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;
        let (addressing, addresses) = self.choose_restore_addresses(&request).await?;
        let rpc = addresses.rpc;

        // A provisional certificate lets this node talk to what is left of the cluster.
        let key = NodeKey::load_or_create(&self.vault)?;
        let backup_intent = state.intent();
        let me = NewNode {
            hostname: self.hostname.clone(),
            role: Role::Manager,
            key: key.public().to_vec(),
            rpc: Some(rpc.to_string()),
        };
        let csr = Csr::parse(&key.csr(&self.hostname)?)?;
        let managers = Vec::from_iter(backup_intent.nodes.values().filter_map(|node| node.rpc.clone()));
        let tls = Tls::new(&issue_manager_credentials(&state, &csr, UNUSED_ID, &managers)?, &key)?;
        if !request.force {
            self.ensure_cluster_is_down(&backup_intent, &tls, rpc).await?;
        }

        // This host may itself be a node of the backup. The new log must begin above the revisions of all others.
        let own_id = backup_intent
            .nodes
            .iter()
            .find(|(_, node)| node.rpc == me.rpc || node.key == me.key)
            .map(|(id, _)| *id);
        let former = other_managers(&backup_intent, own_id);
        let others = backup_intent
            .nodes
            .keys()
            .copied()
            .filter(|id| Some(*id) != own_id)
            .collect();
        let listener = bind_rpc(rpc_listen(&addressing.effective(&self.config), &addresses)).await?;
        let restart = Restart {
            highest_revision: survivors::highest_revision(listener, &tls, others).await,
            at_ms: unix_ms(),
            from_backup: true,
        };
        // This comes first, because an older format cannot record the recovery.
        let raised_from = end_of_hold::raise_backup(&mut state, u128::from_le_bytes(netd_identity::random()?))?;
        let (node, raft_id) = state.recover_as_only_manager(&me, restart)?;
        let credentials = issue_manager_credentials(&state, &csr, node, &managers)?;

        let member = self
            .start_from_restored_state(state, raft_id, &addressing, credentials)
            .await?;
        Ok(AloneAnswer {
            cluster: member.intent().cluster.clone(),
            node: member.me,
            revision: member.intent().revision,
            former,
            raised_from: raised_from.map(|format| format.to_string()),
        })
    }

    /// Replaces the Raft log with one that holds `state`, and starts the member. A failed start is rolled back.
    async fn start_from_restored_state(
        self: &Arc<Self>,
        state: State,
        raft_id: u64,
        addressing: &NodeAddress,
        credentials: Credentials,
    ) -> Result<Arc<ClusterMember>, ApiError> {
        self.wipe_log()?;
        let dir = self.config.log_dir();
        let log_key = log_dir::log_key(&self.vault)?;

        let entered = async {
            addressing.save(&self.config)?;
            let restored = netd_support::sync::spawn_blocking(move || Store::restore(&dir, log_key, raft_id, &state));
            restored
                .await
                .map_err(|e| ApiError::internal("the log", e))?
                .map_err(|e| ApiError::internal("the log", e))?;
            let member = self.start_member(credentials.clone(), MemberStart::FromDisk).await?;
            self.save_credentials(&credentials)?;
            Ok::<_, ApiError>(member)
        };
        self.roll_back_on_error(entered.await).await
    }

    async fn choose_restore_addresses(&self, request: &Restore) -> Result<(NodeAddress, NodeAddresses), ApiError> {
        let flags = AddressFlags {
            advertise: request.advertise_addr.as_deref(),
            ..AddressFlags::default()
        };
        let (mut addressing, addresses) = self.choose_addresses(flags).await?;

        // A restore has no --listen-addr. If the advertised address is this host's own, no NAT translates its port to
        // the default one, so the node must listen on the advertised port.
        let listen = self.config.cluster.listen;
        let is_default = listen.port() == netd_config::Config::default().cluster.listen.port();
        if is_default && addresses.interface.is_some() && addresses.rpc.port() != listen.port() {
            addressing.listen = Some(SocketAddr::new(listen.ip(), addresses.rpc.port()));
        }
        Ok((addressing, addresses))
    }

    /// Refuses to restore if an authenticated manager of that cluster answers, because the cluster would exist twice.
    async fn ensure_cluster_is_down(&self, intent: &Intent, tls: &Tls, own_addr: SocketAddr) -> Result<(), ApiError> {
        let managers = intent.nodes.values().filter(|node| node.role == Role::Manager);
        let addrs: Vec<SocketAddr> = managers.filter_map(|node| node.rpc.as_ref()?.parse().ok()).collect();
        let probes = addrs
            .into_iter()
            .filter(|addr| *addr != own_addr)
            .map(|addr| async move { answers_handshake(tls, addr).await.then_some(addr) });
        let alive: Vec<String> = futures_util::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .map(|addr| addr.to_string())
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

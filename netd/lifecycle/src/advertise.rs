//! Implements `netctl cluster advertise`, which moves a running member to another address.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use cluster::{encryption, state::Command};
use futures_util::{StreamExt, stream};
use model::{
    ApiError, NodeId,
    api::{AdvertiseAnswer, ClusterAdvertise},
    encryption::EncryptionPhase,
    fields::{ClusterFields, ObjectPatch, Patch},
};
use netd_agent::{
    address::{AddressFlags, NodeAddress},
    datapath::Reconciled,
};
use netd_gossip::facts::node_row;
use tokio::time::timeout;

use crate::{ClusterMember, Daemon, join, resolve};

/// Longest wait for the other nodes. Gossip informs the rest later.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for contact with the leader afterwards.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for a pass of the reconciler. After it, WireGuard retries its port until that is free.
const PASS_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_NOTIFICATIONS: usize = 64;

impl Daemon {
    /// Restarts this member's subsystems on the new address, and notifies the other nodes. Tasks keep running.
    ///
    /// If the start fails, the member returns to its old address. If that fails too, the daemon exits.
    pub async fn advertise(self: &Arc<Self>, request: ClusterAdvertise) -> Result<AdvertiseAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        let member = self.cluster()?;
        let flags = AddressFlags {
            advertise: Some(&request.advertise_addr),
            listen: request.listen_addr.as_deref(),
            data_path: request.data_path_addr.as_deref(),
            ..AddressFlags::default()
        };
        let old = member.addressing().clone();
        let (new, addresses) = old.moved(flags, &self.config).await?;
        join::ensure_outside_networks(&member.intent(), &addresses)?;
        if member.intent().nodes.len() > 1 {
            join::ensure_not_loopback(&addresses)?;
        }
        let managers = resolve::resolve(request.manager.as_slice(), self.config.cluster.listen.port()).await?;
        let abilities = netd_agent::encryption::observe_abilities(&addresses).await?;
        if encryption::must_encrypt_before_move(&member.intent(), &self.hostname, abilities)? {
            member.encrypt_alone().await?;
        }

        self.suspend_member(member).await?;
        let member = match self.resume_at(&new).await {
            Ok(member) => member,
            Err(error) => {
                self.resume_at(&old).await.map_err(|e| self.exit_for_restart(e))?;
                return Err(error);
            }
        };

        let unreached = member.notify_members(managers).await;
        // Wait for the leader, which the user's next command may need.
        let _ = timeout(
            LEADER_TIMEOUT,
            member.to_manager.leader_changes().wait_for(Option::is_some),
        )
        .await;
        Ok(AdvertiseAnswer {
            addr: addresses.advertise.to_string(),
            unreached,
        })
    }

    /// Saves these address settings, and starts the member with them.
    async fn resume_at(self: &Arc<Self>, addressing: &NodeAddress) -> Result<Arc<ClusterMember>, ApiError> {
        addressing.save(&self.config)?;
        self.resume_member().await
    }
}

impl ClusterMember {
    /// Turns encryption on in a cluster of this node alone, with the port that a new cluster would have.
    async fn encrypt_alone(&self) -> Result<(), ApiError> {
        self.change_fields(|fields| {
            fields.encryption = true;
            fields.encryption_waived = false;
            // The intermediate phases only keep several nodes in step.
            fields.encryption_phase = EncryptionPhase::On;
        })
        .await?;

        // WireGuard can take the plain tunnel's port only after a pass has removed that tunnel.
        let is_encrypted = |pass: &Arc<Reconciled>| {
            let status = pass.encryption.as_ref();
            status.is_some_and(|status| status.report.phase == EncryptionPhase::On)
        };
        let _ = timeout(PASS_TIMEOUT, self.reconcile_changes().wait_for(is_encrypted)).await;

        let data_path_port = self.intent().settings.data_path_port;
        self.change_fields(|fields| fields.encryption_port = fields.encryption_port.or(Some(data_path_port)))
            .await
    }

    async fn change_fields(&self, change: impl FnOnce(&mut ClusterFields)) -> Result<(), ApiError> {
        let before = self.intent().fields.cluster.clone();
        let mut after = (*before).clone();
        change(&mut after);
        let patch = ObjectPatch::Cluster(Patch::between(&before, &after));
        let command = Command::SetFields { patch, command: None };
        self.manager()?.propose(command).await.map(drop)
    }

    /// Gossips with every node, since those that took this one for dead still call its old address. Returns the host
    /// names of the nodes that did not answer in time.
    async fn notify_members(&self, managers: Vec<SocketAddr>) -> Vec<String> {
        if !managers.is_empty() {
            let gossip = |manager: &SocketAddr| SocketAddr::new(manager.ip(), self.config.cluster.gossip_port);
            let seeds: Vec<SocketAddr> = managers.iter().map(gossip).collect();
            self.to_manager.set_discovered(managers);
            self.gossip.join(&seeds).await;
        }

        let intent = self.intent();
        let facts = self.facts();
        let mut silent = (*intent.nodes).clone();
        silent.remove(&self.me);
        let gossip_address = |id: &NodeId| Some((*id, self.gossip.dial_address(*id, node_row(&facts, *id)?.gossip)));
        let peers: Vec<(NodeId, SocketAddr)> = silent.keys().filter_map(gossip_address).collect();

        let mut answers = stream::iter(peers)
            .map(|(id, addr)| async move { (id, self.gossip.join(&[addr]).await) })
            .buffer_unordered(MAX_CONCURRENT_NOTIFICATIONS);
        let collect = async {
            while let Some((id, answered)) = answers.next().await {
                if answered {
                    silent.remove(&id);
                }
            }
        };
        let _ = timeout(NOTIFY_TIMEOUT, collect).await;
        silent.into_values().map(|node| node.hostname).collect()
    }
}

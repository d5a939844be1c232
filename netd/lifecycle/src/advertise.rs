//! `cluster advertise`: this node gets another address.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use cluster::view::node_row;
use futures_util::{StreamExt, stream};
use model::{
    ApiError, NodeId,
    api::{AdvertiseAnswer, ClusterAdvertise},
};
use netd_agent::address::{AddressFlags, NodeAddress};
use netd_identity::Credentials;
use tokio::time::timeout;

use crate::{ClusterMember, Daemon, join, resolve};

/// Longest wait for the other nodes. Gossip informs the rest later.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(10);
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const NOTIFIED_AT_ONCE: usize = 64;

impl Daemon {
    /// Restarts this member's parts on the new address, and notifies the other nodes. Tasks keep running.
    pub async fn advertise(self: &Arc<Self>, req: ClusterAdvertise) -> Result<AdvertiseAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        let c = self.cluster()?;
        let flags = AddressFlags {
            advertise: Some(&req.advertise_addr),
            listen: req.listen_addr.as_deref(),
            data_path: req.data_path_addr.as_deref(),
            ..AddressFlags::default()
        };
        let old = c.addressing().clone();
        let (new, now) = old.moved(flags, &self.config).await?;
        join::ensure_outside_networks(&c.intent(), &now)?;
        if c.intent().nodes.len() > 1 {
            join::ensure_not_loopback(&now)?;
        }
        let managers = resolve::resolve(req.manager.as_slice(), self.config.cluster.listen.port()).await?;

        self.restarting.store(true, Ordering::Release);
        self.cluster.send_replace(None);
        c.stop().await;
        drop(c);
        let c = match self.resume_at(&new).await {
            Ok(c) => c,
            Err(refusal) => {
                if let Err(e) = self.resume_at(&old).await {
                    let _ = self.fatal.try_send(e.message);
                }
                return Err(refusal);
            }
        };
        let unreached = c.notify_members(managers).await;
        // The user's next command may be a change.
        let _ = timeout(LEADER_TIMEOUT, c.to_manager.leader_changes().wait_for(Option::is_some)).await;
        Ok(AdvertiseAnswer {
            addr: now.advertise.to_string(),
            unreached,
        })
    }

    async fn resume_at(self: &Arc<Self>, addressing: &NodeAddress) -> Result<Arc<ClusterMember>, ApiError> {
        addressing.save(&self.config)?;
        let credentials =
            Credentials::load(&self.vault)?.ok_or_else(|| ApiError::internal("this node's identity", "it is gone"))?;
        self.start_member(credentials, None, None).await
    }
}

impl ClusterMember {
    /// Gossips with every node, since those that took this one for dead call its old address. Returns the silent ones.
    async fn notify_members(&self, managers: Vec<SocketAddr>) -> Vec<String> {
        if !managers.is_empty() {
            let gossip = |manager: &SocketAddr| SocketAddr::new(manager.ip(), self.config.cluster.gossip_port);
            let seeds: Vec<SocketAddr> = managers.iter().map(gossip).collect();
            self.to_manager.set_discovered(managers);
            self.gossip.join(&seeds).await;
        }
        let (intent, facts) = (self.intent(), self.facts());
        let mut silent = (*intent.nodes).clone();
        silent.remove(&self.me);
        let row_of = |id: &NodeId| Some((*id, self.gossip.way_to(*id, node_row(&facts, *id)?.gossip)));
        let peers: Vec<(NodeId, SocketAddr)> = silent.keys().filter_map(row_of).collect();
        let mut answers = stream::iter(peers)
            .map(|(id, at)| async move { (id, self.gossip.join(&[at]).await) })
            .buffer_unordered(NOTIFIED_AT_ONCE);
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

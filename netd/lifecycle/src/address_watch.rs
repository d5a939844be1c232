//! Propagates changes of this node's address and of the managers' addresses.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use cluster::state::Command;
use model::{ApiError, NodeId, api::NodeHealth, intent::Role};
use netd_agent::address::NodeAddress;
use netd_rpc::NodeAddresses;
use netd_util::IgnorePoison;

use crate::{
    discover::{self, DiscoverContext},
    member::ClusterMember,
    resolve,
};

/// After this long without a manager, the node runs discovery again.
const REDISCOVER_AFTER: Duration = Duration::from_secs(5);
/// Retry interval for writing this manager's address to the log.
const RETRY: Duration = Duration::from_secs(1);

async fn discover_addresses(source: &str, context: &DiscoverContext, port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let named = discover::find(source, context).await?;
    resolve::resolve(&named, port).await
}

impl ClusterMember {
    pub(crate) fn addressing(&self) -> MutexGuard<'_, NodeAddress> {
        // A panic under the lock would leave the value consistent.
        self.addressing.lock().ignore_poison()
    }

    /// Recomputes and publishes this node's addresses whenever the host's addresses or the tunnels' family change.
    pub(crate) async fn follow_addresses(self: Arc<Self>) {
        // A change of the members or their rows leads to a pass too.
        let mut reconciled = self.reconcile_changes();
        let mut seen = None;
        loop {
            let addresses = reconciled.borrow_and_update().addresses.clone();
            let ipv6_tunnels = self.ipv6_tunnels();
            let now = Some((addresses, ipv6_tunnels));
            if now != seen {
                seen = now;
                self.update_addresses(ipv6_tunnels).await;
            }
            if reconciled.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether the cluster's tunnels use IPv6. The oldest member decides; `None` on that member, or without its row.
    fn ipv6_tunnels(&self) -> Option<bool> {
        let oldest = self.intent().nodes.keys().next().copied().filter(|id| *id != self.me)?;
        let facts = self.facts();
        Some(cluster::view::node_row(&facts, oldest)?.datapath_addr.is_ipv6())
    }

    async fn update_addresses(&self, ipv6_tunnels: Option<bool>) {
        let mut addressing = self.addressing().clone();
        let old = self.addresses();
        let was_ipv6 = old.data_path.is_ipv6();
        if ipv6_tunnels == Some(!was_ipv6) {
            addressing.ipv6_tunnels = ipv6_tunnels;
        }
        let ipv6_wanted = ipv6_tunnels.or(addressing.ipv6_tunnels).unwrap_or(false);
        match addressing.detect(&self.config).await {
            // The device has lost its address of the tunnels' family. A new one usually follows.
            Ok(now) if was_ipv6 == ipv6_wanted && now.data_path.is_ipv6() != was_ipv6 => {}
            Ok(now) if now != old => {
                match &now.problem {
                    Some(problem) => tracing::warn!("{problem}"),
                    None => {
                        tracing::info!(from = %old.advertise, to = %now.advertise, tunnel = %now.data_path, "this node's address changed");
                    }
                }
                addressing.record(&now);
                netd_config::failures::note(
                    "save this node's new address",
                    "df -h",
                    &addressing.save(&self.config).map_err(|e| e.message),
                );
                *self.addressing() = addressing;
                self.publish_addresses(now);
            }
            Ok(_) => {}
            Err(e) => tracing::warn!("{}; continuing with the last address; hint: {}", e.message, e.hint),
        }
    }

    fn publish_addresses(&self, now: NodeAddresses) {
        let old = self.set_addresses(now.clone());
        // Move gossip first, because it carries the announcement.
        if old.gossip != now.gossip {
            self.gossip.set_address(now.gossip);
        }
        self.publish_node();
        self.update_announcement();
        self.datapath().resync();
        self.to_manager.reconnect();
        if let Some(m) = self.manager_now() {
            m.peers.reconnect();
            m.leader_client.drop_connections();
        }
    }

    /// Writes this manager's address to the log, for nodes that have not met it through gossip.
    async fn write_address_to_log(&self) {
        loop {
            let rpc = Some(self.addresses().rpc.to_string());
            let intent = self.intent();
            let (Some(m), Some(node)) = (self.manager_now(), intent.nodes.get(&self.me)) else {
                return;
            };
            if node.role != Role::Manager || node.rpc == rpc {
                return;
            }
            let command = Command::SetRole {
                node: self.me,
                role: Role::Manager,
                rpc,
            };
            match m.propose(command).await {
                Ok(_) => return,
                Err(e) => tracing::warn!("this manager's address is not in the log yet: {}", e.message),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Passes the managers' addresses from gossip to the RPC clients. A manager that has moved must be reachable before
    /// the log can record the move.
    pub(crate) async fn follow_managers(self: Arc<Self>) {
        let mut facts = self.node_facts_changes();
        let mut intent = self.intent_changes();
        let mut dead = Vec::new();
        loop {
            let known = self.facts();
            let now = intent.borrow_and_update().clone();
            let managers = now
                .nodes
                .iter()
                .filter(|(id, n)| n.role == Role::Manager && **id != self.me);
            let addresses: BTreeMap<NodeId, SocketAddr> = managers
                .filter_map(|(id, n)| {
                    let rpc: SocketAddr = n.rpc.as_ref()?.parse().ok()?;
                    let row = cluster::view::node_row(&known, *id)?;
                    Some((*id, SocketAddr::new(row.gossip.ip(), rpc.port())))
                })
                .collect();
            let mut reachable = now;
            for (id, addr) in &addresses {
                let rpc = Some(addr.to_string());
                if reachable.nodes.get(id).is_some_and(|n| n.rpc != rpc)
                    && let Some(n) = Arc::make_mut(&mut reachable).nodes.get_mut(id)
                {
                    n.rpc = rpc;
                }
            }
            self.reachable_intent.send_if_modified(|old| {
                let new = !Arc::ptr_eq(old, &reachable) && *old != reachable;
                *old = reachable;
                new
            });
            // Gossip notices a dead leader long before the stream's heartbeats do, and a worker's clients are waiting.
            let is_dead = |id: &NodeId| matches!(known.health.get(id), Some(NodeHealth::Down | NodeHealth::DaemonDown));
            let leader_died = self
                .to_manager
                .leader()
                .is_some_and(|id| is_dead(&id) && !dead.contains(&id));
            dead = addresses.keys().copied().filter(is_dead).collect();
            if leader_died && dead.len() < addresses.len() && self.manager_now().is_none() {
                self.to_manager.reconnect();
            }
            self.to_manager.set_gossiped(addresses);
            let r = tokio::select! {
                r = facts.changed() => r,
                r = intent.changed() => r,
            };
            if r.is_err() {
                return;
            }
        }
    }

    /// Keeps this manager's address in the log.
    pub(crate) async fn keep_address_in_log(self: Arc<Self>) {
        let mut manager = self.manager.subscribe();
        let mut addresses = self.address_changes();
        let mut intent = self.intent_changes();
        loop {
            self.write_address_to_log().await;
            let r = tokio::select! {
                r = manager.changed() => r,
                r = addresses.changed() => r,
                r = intent.changed() => r,
            };
            if r.is_err() {
                return;
            }
        }
    }

    /// Repeats the discovery used at join when no manager is reachable. All managers may have moved without this node
    /// noticing.
    pub(crate) async fn rediscover_managers(self: Arc<Self>) {
        let addressing = self.addressing().discover.clone();
        let sources: Vec<String> = addressing
            .into_iter()
            .chain(self.config.cluster.join.iter().cloned())
            .collect();
        if sources.is_empty() {
            return;
        }
        let context = DiscoverContext {
            resolv_conf: self.config.dns.resolv_conf.clone(),
        };
        let mut connected = self.to_manager.connected();
        loop {
            let up = tokio::time::timeout(REDISCOVER_AFTER, connected.wait_for(|c| *c)).await;
            match up.map(|r| r.map(|_| ())) {
                Ok(Ok(())) => {
                    if connected.wait_for(|c| !*c).await.is_err() {
                        return;
                    }
                    continue;
                }
                Ok(Err(_)) => return,
                Err(_) => {}
            }
            for source in &sources {
                match discover_addresses(source, &context, self.config.cluster.listen.port()).await {
                    Ok(found) => {
                        let gossip = found
                            .iter()
                            .map(|a| SocketAddr::new(a.ip(), self.config.cluster.gossip_port));
                        let gossip: Vec<SocketAddr> = gossip.collect();
                        self.to_manager.set_discovered(found);
                        self.gossip.join(&gossip).await;
                    }
                    Err(e) => tracing::info!("no manager is reached, and none is found: {}", e.message),
                }
            }
        }
    }
}

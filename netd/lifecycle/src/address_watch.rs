//! Background tasks that keep a member connected when its own address or a manager's changes.
//!
//! The Raft log records each manager's address, but a manager that has moved must be reached before the log can be
//! updated. So nodes also learn addresses from gossip and, as a last resort, from the discovery that they joined with.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use cluster::state::Command;
use model::{ApiError, Intent, NodeId, api::NodeHealth, intent::Role, problem::Cause};
use netd_agent::address::NodeAddress;
use netd_gossip::facts::Facts;
use netd_rpc::NodeAddresses;
use netd_support::problems::record_result;
use netd_util::IgnorePoison;

use crate::{
    discover::{self, DiscoverContext},
    member::ClusterMember,
    resolve,
};

/// After this long without a manager, the node runs discovery again.
const REDISCOVER_AFTER: Duration = Duration::from_secs(5);
/// Retry interval for writing this manager's address to the log.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

async fn discover_addresses(source: &str, context: &DiscoverContext, port: u16) -> Result<Vec<SocketAddr>, ApiError> {
    let named = discover::find(source, context).await?;
    resolve::resolve(&named, port).await
}

/// The RPC addresses of the other managers: the address that each gossips from, with its port from the log.
fn gossiped_manager_addresses(intent: &Intent, facts: &Facts, me: NodeId) -> BTreeMap<NodeId, SocketAddr> {
    intent
        .nodes
        .iter()
        .filter(|(id, node)| node.role == Role::Manager && **id != me)
        .filter_map(|(id, node)| {
            let rpc: SocketAddr = node.rpc.as_ref()?.parse().ok()?;
            let row = netd_gossip::facts::node_row(facts, *id)?;
            Some((*id, SocketAddr::new(row.gossip.ip(), rpc.port())))
        })
        .collect()
}

/// Replaces the managers' RPC addresses. The intent is copied only if one differs.
fn with_manager_addresses(mut intent: Arc<Intent>, addresses: &BTreeMap<NodeId, SocketAddr>) -> Arc<Intent> {
    for (id, addr) in addresses {
        let rpc = Some(addr.to_string());
        if intent.nodes.get(id).is_some_and(|node| node.rpc != rpc)
            && let Some(node) = Arc::make_mut(&mut intent).nodes.get_mut(id)
        {
            node.rpc = rpc;
        }
    }
    intent
}

/// Whether gossip has found the node's host or its netd to be down.
fn is_down(facts: &Facts, node: NodeId) -> bool {
    matches!(facts.health.get(&node), Some(NodeHealth::Down | NodeHealth::DaemonDown))
}

impl ClusterMember {
    pub(crate) fn addressing(&self) -> MutexGuard<'_, NodeAddress> {
        // A panic under the lock would leave the value consistent.
        self.addressing.lock().ignore_poison()
    }

    /// Recomputes and publishes this node's addresses whenever the host's addresses or the tunnels' family change.
    pub(crate) async fn follow_addresses(self: Arc<Self>) {
        // The reconciler also runs when the members change, so its status covers both inputs.
        let mut reconciled = self.reconcile_changes();
        let mut last_inputs = None;
        loop {
            let addresses = reconciled.borrow_and_update().addresses.clone();
            let ipv6_tunnels = self.ipv6_tunnels();
            let inputs = Some((addresses, ipv6_tunnels));
            if inputs != last_inputs {
                last_inputs = inputs;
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
        Some(netd_gossip::facts::node_row(&facts, oldest)?.datapath_addr.is_ipv6())
    }

    /// Detects this node's addresses, and saves and publishes them if they have changed.
    ///
    /// `ipv6_tunnels` is the cluster's address family, if another member decides it.
    async fn update_addresses(&self, ipv6_tunnels: Option<bool>) {
        let mut addressing = self.addressing().clone();
        let old = self.addresses();
        let was_ipv6 = old.data_path.is_ipv6();
        // The cluster's family is stored only once this node's address has turned out to be of the other one.
        if ipv6_tunnels == Some(!was_ipv6) {
            addressing.ipv6_tunnels = ipv6_tunnels;
        }
        let ipv6_wanted = ipv6_tunnels.or(addressing.ipv6_tunnels).unwrap_or(false);

        let new = match addressing.detect(&self.config).await {
            Ok(new) => new,
            Err(e) => {
                tracing::warn!("{}; continuing with the last address; hint: {}", e.message, e.hint);
                return;
            }
        };
        // If the device has lost its address of the tunnels' family, a new one usually follows.
        let has_lost_family = was_ipv6 == ipv6_wanted && new.data_path.is_ipv6() != ipv6_wanted;
        if has_lost_family || new == old {
            return;
        }

        if let Some(problem) = &new.problem {
            tracing::warn!("{problem}");
        } else {
            tracing::info!(from = %old.advertise, to = %new.advertise, tunnel = %new.data_path, "this node's address changed");
        }
        addressing.record(&new);
        let saved = addressing.save(&self.config).map_err(|e| e.message);
        record_result(Cause::Disk, "save this node's new address", "df -h", &saved);
        *self.addressing() = addressing;
        self.publish_addresses(new);
    }

    /// Makes every subsystem use the new addresses.
    fn publish_addresses(&self, new: NodeAddresses) {
        let old = self.set_addresses(new.clone());
        // Move gossip first, because it carries the announcement.
        if old.gossip != new.gossip {
            self.gossip.set_address(new.gossip);
        }
        self.publish_node();
        self.update_announcement();
        self.datapath().resync();
        self.to_manager.reconnect();
        if let Some(manager) = self.manager_now() {
            manager.peers.reconnect();
            manager.leader_client.drop_connections();
        }
    }

    /// Writes this manager's address to the log, for nodes that have not met it through gossip.
    async fn write_address_to_log(&self) {
        loop {
            let rpc = Some(self.addresses().rpc.to_string());
            let intent = self.intent();
            let (Some(manager), Some(node)) = (self.manager_now(), intent.nodes.get(&self.me)) else {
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
            match manager.propose(command).await {
                Ok(_) => return,
                Err(e) => tracing::warn!("this manager's address is not in the log yet: {}", e.message),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Passes the managers' addresses from gossip to the RPC clients. A manager that has moved must be reachable before
    /// the log can record the move.
    pub(crate) async fn follow_managers(self: Arc<Self>) {
        let mut facts = self.node_facts_changes();
        let mut intent = self.intent_changes();
        let mut down_managers = Vec::new();
        loop {
            let current_facts = self.facts();
            let current_intent = intent.borrow_and_update().clone();
            let addresses = gossiped_manager_addresses(&current_intent, &current_facts, self.me);
            let reachable = with_manager_addresses(current_intent, &addresses);
            self.reachable_intent.send_if_modified(|old| {
                let changed = !Arc::ptr_eq(old, &reachable) && *old != reachable;
                *old = reachable;
                changed
            });

            // Gossip notices a dead leader long before the stream's heartbeats do, and a worker's clients are waiting.
            let leader_just_died = self
                .to_manager
                .leader()
                .is_some_and(|id| is_down(&current_facts, id) && !down_managers.contains(&id));
            down_managers = addresses
                .keys()
                .copied()
                .filter(|id| is_down(&current_facts, *id))
                .collect();
            let has_live_manager = down_managers.len() < addresses.len();
            // A manager's own stream follows Raft's leader instead.
            if leader_just_died && has_live_manager && self.manager_now().is_none() {
                self.to_manager.reconnect();
            }
            self.to_manager.set_gossiped(addresses);

            let changed = tokio::select! {
                changed = facts.changed() => changed,
                changed = intent.changed() => changed,
            };
            if changed.is_err() {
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
            let changed = tokio::select! {
                changed = manager.changed() => changed,
                changed = addresses.changed() => changed,
                changed = intent.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Repeats the discovery used at join when no manager is reachable. All managers may have moved without this node
    /// noticing.
    pub(crate) async fn rediscover_managers(self: Arc<Self>) {
        let join_url = self.addressing().discover.clone();
        let sources: Vec<String> = join_url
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
            let connection = async { connected.wait_for(|is_up| *is_up).await.is_ok() };
            let Ok(client_runs) = tokio::time::timeout(REDISCOVER_AFTER, connection).await else {
                self.run_discovery(&sources, &context).await;
                continue;
            };
            // Sleep until the connection is lost. Either wait fails only if the client has stopped.
            if !client_runs || connected.wait_for(|is_up| !*is_up).await.is_err() {
                return;
            }
        }
    }

    /// Hands the managers that each source lists to the RPC client and to gossip.
    async fn run_discovery(&self, sources: &[String], context: &DiscoverContext) {
        for source in sources {
            match discover_addresses(source, context, self.config.cluster.listen.port()).await {
                Ok(found) => {
                    let gossip = found
                        .iter()
                        .map(|manager| SocketAddr::new(manager.ip(), self.config.cluster.gossip_port));
                    let gossip: Vec<SocketAddr> = gossip.collect();
                    self.to_manager.set_discovered(found);
                    self.gossip.join(&gossip).await;
                }
                Err(e) => tracing::info!("no manager is reached, and none is found: {}", e.message),
            }
        }
    }
}

//! Reads from a manager's socket what the planner must know about the cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use model::{
    ApiError, Code, NodeId,
    api::{ClusterView, EncryptionView, EngineDescription, MemberView, NodeHealth, NodeView, TokenAnswer, Version},
    encryption,
    intent::Role,
};
use netd_client::Client;
use netd_doctor::safety::SAFE_MANAGERS;

use crate::provision::release::Release;

pub(crate) const DEFAULT_MANAGER_PORT: u16 = 2377;
pub(crate) const DEFAULT_GOSSIP_PORT: u16 = 7946;
pub(crate) const DEFAULT_DATA_PATH_PORT: u16 = 4789;

pub(crate) const ENCRYPTION_KEY: &str = "encryption";

/// What protects the tasks' traffic between nodes, which decides what a new host needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encryption {
    /// netd's WireGuard, on this UDP port.
    On {
        port: u16,
    },
    /// Each node names a VPN's device, or the only node is on loopback.
    Waived,
    Off,
}

impl Encryption {
    /// Reads the settings as `netctl cluster inspect` shows them.
    fn from_settings(settings: &BTreeMap<String, String>) -> Encryption {
        let port = settings.get("encryption-port").and_then(|port| port.parse().ok());
        match settings.get(ENCRYPTION_KEY).map(String::as_str) {
            Some("on") => Encryption::On {
                port: port.unwrap_or(encryption::DEFAULT_PORT),
            },
            Some("waived") => Encryption::Waived,
            _ => Encryption::Off,
        }
    }
}

/// The observed cluster. The fields from `manager_name` on describe the manager that was asked; new nodes copy it.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    pub(crate) nodes: Vec<Node>,
    /// The value of each setting, as `netctl cluster inspect` shows it.
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) encryption: Encryption,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) data_path_port: u16,
    pub(crate) manager_name: String,
    /// The address at which new nodes join.
    pub(crate) manager: SocketAddr,
    pub(crate) gossip_port: u16,
    pub(crate) release: Release,
    pub(crate) has_docker: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Whether it is a worker that is ready, and not behind NAT.
    pub(crate) is_promotable: bool,
}

pub(crate) fn role_word(manager: bool) -> &'static str {
    if manager { "manager" } else { "worker" }
}

/// Returns the port of the managers' RPC that a value of `--listen-addr` chooses.
pub(crate) fn manager_port_in(listen_addr: Option<&str>) -> u16 {
    // The last group of a bare IPv6 address is no port.
    let with_port = listen_addr.filter(|text| text.parse::<std::net::IpAddr>().is_err());
    with_port
        .and_then(|text| text.rsplit_once(':')?.1.parse().ok())
        .unwrap_or(DEFAULT_MANAGER_PORT)
}

/// Fetches the join token for managers or for workers, with the manager's address.
pub(crate) async fn token(client: &Client, manager: bool) -> Result<TokenAnswer, ApiError> {
    client
        .get(&format!("/v1/cluster/token?role={}", role_word(manager)))
        .await
}

impl Cluster {
    pub(crate) async fn observe(client: &Client) -> Result<Cluster, ApiError> {
        let address = token(client, false).await?.addr;
        let manager = address.parse().map_err(|_| unreachable_manager(&address))?;

        let view: ClusterView = client.get("/v1/cluster").await?;
        let version: Version = client.get("/v1/version").await?;
        let nodes: Vec<NodeView> = client.get("/v1/nodes").await?;
        let members: Vec<MemberView> = client.get("/v1/cluster/members").await?;

        let missing = |what| ApiError::new(Code::Unavailable, format!("netd names no {what}"), "netctl status");
        let own_node = nodes.iter().find(|node| node.me).ok_or_else(|| missing("own node"))?;
        let gossip = members.iter().find(|member| member.id == own_node.id);
        let gossip = gossip.and_then(|member| member.addr.as_ref()?.parse::<SocketAddr>().ok());

        // Only an encrypted cluster has nodes behind NAT.
        let peers = client.get::<EncryptionView>("/v1/encryption").await?.peers;
        let behind_nat = Vec::from_iter(peers.iter().filter(|peer| peer.behind_nat).map(|peer| peer.node));

        let settings = view.table.into_iter().map(|row| (row.key, row.value)).collect();
        Ok(Cluster {
            id: view.id,
            encryption: Encryption::from_settings(&settings),
            settings,
            annotations: view.annotations,
            data_path_port: view.settings.data_path_port,
            manager_name: own_node.hostname.clone(),
            manager,
            gossip_port: gossip.map_or(DEFAULT_GOSSIP_PORT, |address| address.port()),
            release: Release::parse(&version.version).ok_or_else(|| missing("release"))?,
            has_docker: own_node.annotations.contains_key(EngineDescription::ANNOTATION),
            nodes: Vec::from_iter(nodes.into_iter().map(|node| Node {
                id: node.id,
                name: node.hostname,
                role: node.role,
                is_promotable: node.role == Role::Worker
                    && node.health == NodeHealth::Ready
                    && !behind_nat.contains(&node.id),
            })),
        })
    }

    /// Fails if the manager advertises an address that other hosts cannot reach.
    pub(crate) fn check_reachable(&self) -> Result<(), ApiError> {
        if self.manager.ip().is_loopback() {
            return Err(unreachable_manager(&self.manager.to_string()));
        }
        Ok(())
    }

    pub(crate) fn has_safe_managers(&self) -> bool {
        self.nodes.iter().filter(|node| node.role == Role::Manager).count() >= SAFE_MANAGERS
    }
}

fn unreachable_manager(address: &str) -> ApiError {
    let message = format!("this manager advertises {address}, which other hosts cannot reach");
    ApiError::new(Code::Conflict, message, "netctl cluster advertise ADDR")
}

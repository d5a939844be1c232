//! Reads from a manager's socket what the planner must know about the cluster.

use std::net::SocketAddr;

use model::{
    ApiError, Code, NodeId,
    api::{ClusterView, EngineDescription, MemberView, NodeView, TokenAnswer, Version},
    intent::Role,
};
use netd_client::Client;

use crate::release::Release;

pub(crate) const DEFAULT_MANAGER_PORT: u16 = 2377;
pub(crate) const DEFAULT_GOSSIP_PORT: u16 = 7946;

/// The observed cluster. The fields from `manager_name` on describe the manager that was asked; new nodes copy it.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    pub(crate) nodes: Vec<Node>,
    pub(crate) data_path_port: u16,
    pub(crate) manager_name: String,
    /// The address at which new nodes join.
    pub(crate) manager: SocketAddr,
    pub(crate) gossip_port: u16,
    pub(crate) release: Release,
    pub(crate) has_docker: bool,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) role: Role,
}

pub(crate) fn role_word(manager: bool) -> &'static str {
    if manager { "manager" } else { "worker" }
}

/// Fetches the join token for managers or for workers, with the manager's address.
pub(crate) async fn token(client: &Client, manager: bool) -> Result<TokenAnswer, ApiError> {
    client
        .get(&format!("/v1/cluster/token?role={}", role_word(manager)))
        .await
}

impl Cluster {
    /// Reads the cluster. Fails if the manager advertises an address that other hosts cannot reach, such as loopback.
    pub(crate) async fn observe(client: &Client) -> Result<Cluster, ApiError> {
        let address = token(client, false).await?.addr;
        let manager = address
            .parse()
            .ok()
            .filter(|address: &SocketAddr| !address.ip().is_loopback());
        let manager = manager.ok_or_else(|| {
            let message = format!("this manager advertises {address}, which other hosts cannot reach");
            ApiError::new(Code::Conflict, message, "netctl cluster advertise ADDR")
        })?;

        let view: ClusterView = client.get("/v1/cluster").await?;
        let version: Version = client.get("/v1/version").await?;
        let nodes: Vec<NodeView> = client.get("/v1/nodes").await?;
        let members: Vec<MemberView> = client.get("/v1/cluster/members").await?;

        let missing = |what| ApiError::new(Code::Unavailable, format!("netd names no {what}"), "netctl status");
        let own_node = nodes.iter().find(|node| node.me).ok_or_else(|| missing("own node"))?;
        let gossip = members.iter().find(|member| member.id == own_node.id);
        let gossip = gossip.and_then(|member| member.addr.as_ref()?.parse::<SocketAddr>().ok());

        Ok(Cluster {
            id: view.id,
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
            })),
        })
    }
}

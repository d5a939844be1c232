//! The observed state of the cluster.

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

/// The cluster, with the release, the ports and the engine of the manager that answers.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    pub(crate) nodes: Vec<Node>,
    pub(crate) data_path_port: u16,
    pub(crate) manager_name: String,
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

pub(crate) async fn token(client: &Client, manager: bool) -> Result<TokenAnswer, ApiError> {
    client
        .get(&format!("/v1/cluster/token?role={}", role_word(manager)))
        .await
}

impl Cluster {
    pub(crate) async fn observe(client: &Client) -> Result<Cluster, ApiError> {
        let address = token(client, false).await?.addr;
        let manager = address.parse().ok().filter(|at: &SocketAddr| !at.ip().is_loopback());
        let manager = manager.ok_or_else(|| {
            let message = format!("this manager advertises {address}, which other hosts cannot reach");
            ApiError::new(Code::Conflict, message, "netctl cluster advertise ADDR")
        })?;
        let view: ClusterView = client.get("/v1/cluster").await?;
        let version: Version = client.get("/v1/version").await?;
        let nodes: Vec<NodeView> = client.get("/v1/nodes").await?;
        let members: Vec<MemberView> = client.get("/v1/cluster/members").await?;
        let lacks = |what| ApiError::new(Code::Unavailable, format!("netd names no {what}"), "netctl status");
        let me = nodes.iter().find(|node| node.me).ok_or_else(|| lacks("own node"))?;
        let gossip = members.iter().find(|member| member.id == me.id);
        let gossip = gossip.and_then(|member| member.addr.as_ref()?.parse::<SocketAddr>().ok());
        Ok(Cluster {
            id: view.id,
            data_path_port: view.settings.data_path_port,
            manager_name: me.hostname.clone(),
            manager,
            gossip_port: gossip.map_or(DEFAULT_GOSSIP_PORT, |at| at.port()),
            release: Release::parse(&version.version).ok_or_else(|| lacks("release"))?,
            has_docker: me.annotations.contains_key(EngineDescription::ANNOTATION),
            nodes: Vec::from_iter(nodes.into_iter().map(|node| Node {
                id: node.id,
                name: node.hostname,
                role: node.role,
            })),
        })
    }
}

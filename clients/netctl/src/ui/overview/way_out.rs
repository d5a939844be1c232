//! The overview's entry for a way by which a service with `--egress` leaves the cluster.

use std::net::IpAddr;

use model::{EndpointId, Name, NodeId, api::WayOutView};
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct WayOut {
    /// `IPv4` or `IPv6`. A gateway takes both, and has none.
    pub family: Option<String>,
    pub address: Option<IpAddr>,
    pub gateway: Option<Name>,
    /// The gateway's endpoint that gets the connections.
    pub endpoint: Option<EndpointId>,
    /// The node that has the address or that endpoint. `None`: the connections are refused.
    pub node: Option<NodeId>,
}

impl WayOut {
    pub(super) fn new(view: &WayOutView) -> WayOut {
        WayOut {
            family: view.family.map(|family| family.to_string()),
            address: view.address,
            gateway: view.gateway.clone(),
            endpoint: view.endpoint.clone(),
            node: view.node,
        }
    }
}

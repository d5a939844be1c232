//! Requests and answers about endpoints, those of this node and those of the whole cluster.

use crate::ids::EndpointId;
use crate::ids::Mac;
use crate::ids::Name;
use crate::ids::NodeId;
use crate::ids::Vni;
use crate::row::{EndpointExtras, EndpointState};
use current::api::EndpointKey;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::net::Ipv6Addr;

/// An endpoint of this node. Answer to `PUT /v1/endpoints/ID`; `GET /v1/endpoints` returns a list of these.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointView {
    /// Id of the endpoint, unique on its node.
    pub id: EndpointId,
    /// Id of its node.
    pub node: NodeId,
    /// Name of its network.
    pub network: Name,
    /// VXLAN network identifier.
    pub vni: Vni,
    /// Path of its network namespace.
    pub netns: String,
    /// Name of its interface in that namespace.
    pub interface: String,
    /// IPv4 address.
    pub v4: Option<Ipv4Addr>,
    /// IPv6 address.
    pub v6: Option<Ipv6Addr>,
    /// MAC address.
    pub mac: Mac,
    /// MTU of the interface, bytes.
    pub mtu: u16,
    /// Service that it is a backend of.
    pub service: Option<Name>,
    /// Id of the endpoint that this one is created, drained and removed with; null: it stands alone.
    #[serde(default)]
    pub part_of: Option<EndpointId>,
    /// State as the load balancer sees it.
    pub state: EndpointState,
    /// Text of the `resolv.conf` that processes in the namespace should use.
    pub resolv_conf: String,
    /// Current problem, for example a namespace that vanished.
    pub problem: Option<String>,
    /// Weight, health, lifetime and aliases.
    #[serde(flatten)]
    pub extras: EndpointExtras,
}

/// A line of `GET /v1/watch?resource=endpoints`: the changes since the previous line, in the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointsUpdate {
    /// Set on the first line of a stream: `changed` lists all endpoints, and the client discards what it knew before.
    pub snapshot: bool,
    /// New and changed endpoints.
    pub changed: Vec<EndpointInfo>,
    /// Removed endpoints.
    pub removed: Vec<EndpointKey>,
}

/// An endpoint as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointInfo {
    /// Node and id of the endpoint.
    #[serde(flatten)]
    pub at: EndpointKey,
    /// Version of the report. A higher one replaces a lower one.
    pub version: u64,
    /// VXLAN network identifier of its network.
    pub vni: Vni,
    /// IPv4 address.
    pub v4: Option<Ipv4Addr>,
    /// IPv6 address.
    pub v6: Option<Ipv6Addr>,
    /// Service that it is a backend of.
    pub service: Option<Name>,
    /// State as the load balancer sees it.
    pub state: EndpointState,
    /// Weight, health, lifetime and aliases.
    #[serde(flatten)]
    pub extras: EndpointExtras,
}

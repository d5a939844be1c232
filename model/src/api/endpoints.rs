//! Requests and answers about endpoints, those of this node and those of the whole cluster.

use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use crate::ids::EndpointId;
use crate::ids::Mac;
use crate::ids::Name;
use crate::ids::NodeId;
use crate::ids::Vni;
use crate::row::{Aliases, EndpointExtras, EndpointState, Weight};

/// `PUT /v1/endpoints/ID`: attaches a network namespace to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EndpointCreate {
    /// Name of the network.
    pub network: Name,
    /// Path of an existing network namespace. Without `netns` and `pid`, netd creates one.
    #[serde(default)]
    pub netns: Option<String>,
    /// Id of a process in the namespace, as netd sees it (netd's PID namespace).
    #[serde(default)]
    pub pid: Option<u32>,
    /// Service that the endpoint becomes a backend of.
    #[serde(default)]
    pub service: Option<Name>,
    /// Slot of the service; only for a task that the scheduler placed.
    #[serde(default)]
    pub slot: Option<u32>,
    /// Further networks. On each of them the namespace gets an endpoint `ID.NETWORK`, which is created, drained and
    /// removed together with this one. The default route uses the first network that is not internal.
    #[serde(default)]
    pub further: Vec<Name>,
    /// Share of new flows. Default: 1, or the present weight if the endpoint exists.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub weight: Option<Weight>,
    /// Health at the start. A repeated request does not change the health.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub healthy: Option<bool>,
    /// Whether netd removes the endpoint when the process `pid` ends.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub ephemeral: bool,
    /// IPv4 address from a reservation on `network`. It decides the IPv6 address too.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub address: Option<Ipv4Addr>,
    /// Whether Docker also configures this namespace. Interfaces are then named `netd0`, `netd1`, ..., Docker's default
    /// route wins, and Docker's resolver gets the names that netd does not know.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub docker: bool,
}

/// Answer to `POST /v1/networks/NAME/reservations`: addresses that this node holds for a coming endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reservation {
    /// IPv4 address. Give it as the endpoint's `address`.
    pub v4: Ipv4Addr,
    /// IPv6 address.
    pub v6: Option<Ipv6Addr>,
    /// MAC address.
    pub mac: Mac,
    /// Time until netd may give the addresses to another endpoint, in milliseconds.
    pub expires_in_ms: u64,
}

/// `PUT /v1/endpoints/ID/aliases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EndpointAliases {
    /// Replaces the endpoint's DNS names.
    pub aliases: Aliases,
}

/// `PUT /v1/endpoints/ID/dns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EndpointDns {
    /// Servers for the names that are not the cluster's. Empty means the host's resolvers.
    pub servers: Vec<IpAddr>,
}

/// `PUT /v1/endpoints/ID/health`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EndpointHealth {
    /// `false` takes the endpoint out of use, whether or not its service has a health check.
    pub healthy: bool,
}

/// `PUT /v1/endpoints/ID/weight`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct EndpointWeight {
    /// Share of new flows, 0 to 100. With 0, established flows stay. DNS ignores weights, and `rr` and `lc` heed
    /// only 0.
    pub weight: Weight,
}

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

/// Identifies an endpoint in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointKey {
    /// Id of the node.
    pub node: NodeId,
    /// Id of the endpoint on that node.
    pub id: EndpointId,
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

/// `POST /v1/endpoints/ID/drain`: stops new flows to an endpoint on all nodes. netd answers when its established flows
/// have ended or the timeout is over. A `PUT` of the endpoint is refused until `DELETE .../drain` takes the drain back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct EndpointDrain {
    /// How long established flows may continue after the nodes have acknowledged the drain, in milliseconds. Default:
    /// the service's `drain_timeout_ms`, else 10,000.
    pub timeout_ms: Option<u64>,
}

/// Result of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointDrained {
    /// Whether all living nodes have confirmed that they send it no new flows.
    pub acknowledged: bool,
    /// Number of TCP connections still established at the timeout. UDP flows are not counted, since they have no
    /// visible end.
    pub cut: usize,
}

/// Answer to `DELETE /v1/endpoints/ID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointRemoved {
    /// Whether the endpoint existed.
    pub removed: bool,
}

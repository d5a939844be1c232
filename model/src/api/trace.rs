//! The way of one connection through the cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{EndpointId, Proto, Vni};

/// `POST /v1/trace`: sends a probe and follows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TraceRequest {
    /// A task or endpoint (`web.1`, `NODE/web.1`), a node, `outside`, or the address of a client to wait for.
    pub from: String,
    /// A DNS name, a task, a node or an address.
    pub to: String,
    /// Destination port. Default: the only port of the destination.
    #[serde(default)]
    pub port: Option<u16>,
    /// `tcp` or `udp`. Default: `tcp`.
    #[serde(default)]
    pub proto: Option<Proto>,
    /// Whether names stand for their IPv6 addresses.
    #[serde(default)]
    pub ipv6: bool,
    /// How long to wait for an answer, in milliseconds, 100 to 20,000. Default: 2,000, or 20,000 for a client.
    #[serde(default)]
    pub timeout_ms: Option<u64>,
}

/// Result of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TraceOutcome {
    /// The destination answered.
    Answered,
    /// A UDP probe got no answer, and no fault was found. Many programs ignore unknown datagrams.
    Unanswered,
    /// The last hop failed.
    Failed,
}

/// Kind of a hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum HopKind {
    /// The name and its record.
    Name,
    /// The probe leaves its client.
    Source,
    /// A host routes the probe.
    Forward,
    /// The probe enters a node from outside.
    Ingress,
    /// A virtual address.
    Vip,
    /// A published port.
    Port,
    /// The load balancer's choice.
    Backend,
    /// VXLAN between two nodes.
    Tunnel,
    /// The destination's node takes the probe out of the tunnel.
    Node,
    /// The interface of the destination.
    Device,
    /// The listener.
    Socket,
    /// The answer returns.
    Reply,
    /// Packets of full size pass the tunnel.
    Mtu,
}

/// Whether a probe passed a hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum HopState {
    /// It passed.
    Ok,
    /// netd cannot tell.
    Unknown,
    /// It ended here.
    Failed,
}

/// Answer to `POST /v1/trace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Trace {
    /// Result of the whole trace.
    pub outcome: TraceOutcome,
    /// The hops in order. Only the last one can have failed.
    pub hops: Vec<Hop>,
}

/// One step on the way of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Hop {
    /// Kind of the step.
    pub kind: HopKind,
    /// Host name of its node; empty outside the cluster.
    pub node: String,
    /// Whether the probe passed.
    pub state: HopState,
    /// The step in words, or the cause of its failure.
    pub detail: String,
    /// Kernel tables and other sources that show the step.
    pub evidence: Vec<String>,
    /// Address of the source, VIP, backend or far end of the tunnel.
    pub address: Option<SocketAddr>,
    /// Network device.
    pub device: Option<String>,
    /// Task or endpoint.
    pub endpoint: Option<EndpointId>,
    /// VXLAN network identifier.
    pub vni: Option<Vni>,
    /// Stable word for the cause of a failure, such as `no_backend`. Later releases may add words.
    ///
    /// - Names: `no_record`, `resolver_failed`, `no_holder`.
    /// - The client: `no_route`, `not_sent`, `task_route`, `isolated`, `foreign_source`, `no_client`,
    ///   `subnet_collision`.
    /// - Policy: `policy_out`, `policy_in`, `policy_frozen`.
    /// - Gateways and egress: `not_a_gateway`, `no_gateway`, `gateway_source`, `no_egress_address`, `wrong_way_out`,
    ///   `not_forwarded`.
    /// - Ports and backends: `not_published`, `not_allowed`, `ipv4_only`, `ipv6_loopback`, `port_taken`, `no_backend`,
    ///   `no_endpoint`, `not_programmed`.
    /// - Between nodes: `lost`, `duplicate_address`, `node_silent`, `tunnel_closed`, `mtu`.
    /// - The destination: `device_down`, `dropped`, `no_listener`, `refused`, `no_answer`, `reply_lost`.
    /// - Multicast: `upgrade_unfinished`, `not_carried`, `rate_limit`, `no_member`.
    /// - `unknown`: the probe ends here, and the node's tables show no fault.
    pub reason: Option<String>,
    /// Next step for the user after a failure.
    pub hint: Option<String>,
    /// Whether the hop gives a verdict of network policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub policy: bool,
    /// Whether the hop names a service's way out, or says why that is closed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub egress: bool,
}

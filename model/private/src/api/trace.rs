//! Copies of the released types of a trace, extended by marks for hops of policy and of `--egress`, for which the
//! frozen [`HopKind`] has no variant.

use std::net::SocketAddr;

use released_model::{
    EndpointId, Vni,
    api::{HopKind, HopState, TraceOutcome},
};
use serde::{Deserialize, Serialize};

use crate::reasons::v0_4;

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
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.5")))]
    pub policy: bool,
    /// Whether the hop names a service's way out, or says why that is closed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.5")))]
    pub egress: bool,
}

impl Hop {
    /// Whether the hop gives a verdict of policy, also if it comes from release 0.4.
    pub fn is_policy_verdict(&self) -> bool {
        self.policy || v0_4::is_policy_evidence(&self.evidence)
    }
}

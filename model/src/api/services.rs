//! Requests and answers about networks, services and published ports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    EndpointId, Name, NodeId,
    intent::{Network, Service, SlotSet},
    spec::{PortSpec, ServiceSpec},
};

/// A network. `GET /v1/networks` returns a list of these, `GET /v1/networks/NAME` one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkView {
    /// Name of the network.
    pub name: Name,
    /// Configuration and addresses of the network.
    #[serde(flatten)]
    pub network: Network,
    /// Services attached to the network.
    pub services: Vec<Name>,
    /// Number of endpoints on all nodes.
    pub endpoints: u32,
    /// How full the network is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<super::AddressUsage>,
    /// Address blocks assigned to nodes: prefixes by node.
    pub blocks: BTreeMap<NodeId, Vec<String>>,
    /// Place of the network in the kernel of the node that answers; null: it is not there yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub here: Option<super::DatapathLocation>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
}

/// `POST /v1/networks/NAME/subnets`: gives a network more addresses. Its tasks keep running.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddSubnets {
    /// IPv4 subnets, down to /29. Those that the network has already change nothing.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub subnets: Vec<ipnet::IpNet>,
}

/// A task that has lost its place and has not ended yet. `GET /v1/services/NAME/ending` returns a list of these, also
/// for a removed service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndingTask {
    /// Id of the task.
    pub id: EndpointId,
    /// Id of its node.
    pub node: NodeId,
    /// Host name of its node.
    pub hostname: String,
    /// Whether the node responds. If not, the task may have ended or may still run.
    pub answers: bool,
}

/// `POST /v1/services/NAME/scale`: changes the number of tasks.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Scale {
    /// New number of tasks.
    pub replicas: u32,
}

/// `POST /v1/services/NAME/update`: replaces the specification of a service.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Replace {
    /// The whole new specification.
    pub spec: ServiceSpec,
    /// The service's `changed` when the client read it. The request is refused if somebody has changed the service
    /// since.
    pub seen: u64,
    /// Gives every field that `spec` omits its default. Otherwise omitted fields beyond the basic ones keep their
    /// values, and netd refuses a `spec` that is visibly partial if a value would be lost.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub whole: bool,
}

impl Replace {
    /// Replaces the whole specification of the service that was `read`.
    pub fn new(read: &Service, spec: ServiceSpec) -> Replace {
        Replace {
            spec,
            seen: read.changed,
            whole: true,
        }
    }

    /// The basic fields of a specification. A request without `whole` resets only these by omission.
    #[rustfmt::skip]
    pub const FIRST_FIELDS: [&str; 21] = [
        "networks", "mode", "replicas", "command", "env", "hostname", "labels", "publish", "endpoint_mode", "lb",
        "health", "restart", "update", "rollback", "placement", "stop_grace_ms", "drain_timeout_ms", "attachable",
        "source_ip", "allow_from", "timeouts",
    ];
}

/// `POST /v1/services/NAME/rebalance`: moves tasks to nodes that have fewer. The answer is a `Rebalanced`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// Maximum number of tasks to move.
    pub budget: u32,
}

/// Answer to `POST /v1/services/NAME/rebalance`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rebalanced {
    /// Revision that contains the change.
    pub revision: u64,
    /// Number of tasks that move.
    pub moved: u32,
}

/// `POST /v1/services/NAME/preview`: shows where a change would place the tasks, without making the change. The answer
/// is a `PlacementView`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Preview {
    /// Create the service, or replace its specification.
    Spec(Box<ServiceSpec>),
    /// Scale the service to this number of tasks.
    Replicas(u32),
    /// Rebalance the service, moving at most this number of tasks.
    Rebalance(u32),
}

/// Result of a preview: the places of a service's slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlacementView {
    /// Nodes that have slots now or would have some.
    pub nodes: Vec<NodePlacement>,
    /// Number of tasks that would move to another node.
    pub moved: u32,
    /// Reason why some tasks would have no place.
    pub problem: Option<String>,
}

/// Slots of a service on one node, now and after the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePlacement {
    /// Id of the node.
    pub node: NodeId,
    /// Host name of the node.
    pub hostname: String,
    /// Slots that the node has now.
    pub before: SlotSet,
    /// Slots that the node would have.
    pub after: SlotSet,
}

/// `POST /v1/publish` and `POST /v1/unpublish`: publishes a port of a service, or withdraws it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// Name of the service. Default: the only service, or the one whose tasks listen on the target port.
    #[serde(default)]
    pub service: Option<Name>,
    /// Published port, target port and protocol.
    pub port: PortSpec,
}

/// Answer to `POST /v1/publish` and `POST /v1/unpublish`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PublishAnswer {
    /// Revision that contains the change.
    pub revision: u64,
    /// Name of the service.
    pub service: Name,
    /// Published port, target port and protocol, with the port that netd chose for `auto`.
    pub port: PortSpec,
}

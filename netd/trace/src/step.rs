//! Requests from the node that leads a trace to the nodes on the way, and their answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use model::{ApiError, EndpointId, NodeId, Proto, Vni, api::Finding};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::packet::{Filter, Kind, Packet, Probe};

/// Longest wait for an answer or a client.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(20);
/// The usual wait for an answer.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for a DNS answer. resolv.conf(5) has the same default.
pub(crate) const NAME_WAIT: Duration = Duration::from_secs(5);

/// The nodes of the cluster, this one included.
pub trait Nodes: Sync {
    /// By id or host name.
    fn find(&self, name: &str) -> Result<NodeId, ApiError>;
    fn ask<T: DeserializeOwned + Send>(
        &self,
        node: NodeId,
        step: Step,
    ) -> impl Future<Output = Result<T, ApiError>> + Send;
    fn ask_each<T: DeserializeOwned + Send>(
        &self,
        nodes: Vec<NodeId>,
        step: Step,
    ) -> impl Future<Output = BTreeMap<NodeId, Result<T, ApiError>>> + Send;
    /// The doctor's findings about the tunnel between two nodes.
    fn examine_tunnel(&self, ends: [NodeId; 2]) -> impl Future<Output = Vec<Finding>> + Send;
}

/// A step without a `task` takes place in the host's namespace.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Lists the host's addresses, those of the advertised address's device first.
    Addresses {},
    /// Whether a `local` route of the host has this address.
    HasLocalRoute { to: IpAddr },
    /// Answer: `Resolved`.
    Resolve {
        task: Option<EndpointId>,
        name: String,
        ipv6: bool,
    },
    /// Chooses a source address and a free port. Answer: that, or why there is no route.
    Bind {
        task: Option<EndpointId>,
        proto: Proto,
        to: SocketAddr,
    },
    /// Opens the taps.
    Watch(Watch),
    /// Answer: `Response`.
    Send {
        id: u64,
        task: Option<EndpointId>,
        probe: Probe,
        wait: Duration,
    },
    /// Waits for a client's next connection. Answer: its `Probe` and `Response`, or null.
    Expect {
        id: u64,
        client: IpAddr,
        to: SocketAddr,
        wait: Duration,
    },
    /// Closes the taps. `ports` holds the destination port and its targets. Answer: `Report`.
    Report {
        id: u64,
        probe: Probe,
        ports: Vec<u16>,
        balancer: Option<NodeId>,
    },
}

impl Step {
    /// Longest time that a working node needs for it.
    pub fn timeout(&self) -> Duration {
        let wait = match self {
            Step::Resolve { .. } => NAME_WAIT,
            Step::Send { wait, .. } => *wait,
            Step::Expect { wait, .. } => *wait + ANSWER_WAIT,
            _ => Duration::ZERO,
        };
        wait + Duration::from_secs(5)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Watch {
    pub(crate) id: u64,
    pub(crate) filter: Filter,
    pub(crate) vxlan_port: u16,
    /// Networks that the probe may cross.
    pub(crate) networks: BTreeSet<Vni>,
    /// Endpoints to tap, beside those of `service`.
    pub(crate) tasks: Vec<(NodeId, EndpointId)>,
    pub(crate) service: Option<model::Name>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Resolved {
    /// Empty if the name has no such record.
    Records(Vec<IpAddr>),
    Failed(String),
}

/// What the client got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// With the round-trip time, if netd sent the probe.
    Answer(Option<Duration>),
    Refused,
    Error(String),
    Silence,
}

/// A network namespace of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Place {
    Host,
    Sandbox(Vni),
    Task(EndpointId),
}

/// A packet on a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub place: Place,
    pub device: String,
    pub outgoing: bool,
    pub packet: Packet,
}

impl Sighting {
    pub(crate) fn answers(&self, request: &Sighting) -> bool {
        let (this, request) = (&self.packet, &request.packet);
        match this.kind {
            Kind::Syn => false,
            Kind::Datagram => this.to == request.from,
            Kind::SynAck | Kind::Reset => this.tag == request.tag,
        }
    }
}

/// Where a node's tables send packets for an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Way {
    Tunnel(IpAddr),
    Device { name: String, up: bool },
}

/// A value, and the kernel table that holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry<T> {
    pub value: T,
    pub table: String,
}

/// What one node saw of a probe.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub tapped: Vec<Place>,
    pub requests: Vec<Sighting>,
    pub replies: Vec<Sighting>,
    /// The table that knows the destination as a service.
    pub service: Option<String>,
    /// The backend in the probe's flow entry.
    pub backend: Option<Entry<IpAddr>>,
    pub ways: BTreeMap<IpAddr, Entry<Way>>,
    /// Sockets on the probe's port, where it arrived.
    pub listeners: Vec<Listener>,
    /// Drop counters that grew during the trace, by any traffic.
    pub drops: BTreeMap<String, u64>,
    /// Set if the node sends through WireGuard.
    pub encryption: Option<model::api::EncryptionView>,
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Listener {
    pub place: Place,
    pub address: IpAddr,
    /// Such as `nginx (pid 7) on 0.0.0.0:80`.
    pub text: String,
}

//! The protocol of a trace: requests from the coordinating node to the nodes on the way, and their answers.
//!
//! A trace sends `Watch` to each node, which opens taps (filtered packet sockets). One node then gets `Send` or
//! `Expect` for the probe, the connection's first packet. `Report` collects what the taps have captured.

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
/// Time that any step may take beyond its own wait.
const STEP_MARGIN: Duration = Duration::from_secs(5);

/// The transport to the nodes of the cluster, this one included. The API's handler implements it.
pub trait Nodes: Sync {
    /// Finds a node by id or host name.
    fn find(&self, name: &str) -> Result<NodeId, ApiError>;

    /// Has one node perform a step, and decodes its answer.
    fn ask<T: DeserializeOwned + Send>(
        &self,
        node: NodeId,
        step: Step,
    ) -> impl Future<Output = Result<T, ApiError>> + Send;

    /// Has each of these nodes perform the same step.
    fn ask_each<T: DeserializeOwned + Send>(
        &self,
        nodes: Vec<NodeId>,
        step: Step,
    ) -> impl Future<Output = BTreeMap<NodeId, Result<T, ApiError>>> + Send;

    /// The doctor's findings about the tunnel between two nodes.
    fn examine_tunnel(&self, ends: [NodeId; 2]) -> impl Future<Output = Vec<Finding>> + Send;
}

/// A request to one node. A step without a `task` takes place in the host's namespace. `id` names the trace.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Lists the host's addresses, those of the advertised address's device first.
    Addresses {},
    /// Whether a `local` route of the host has this address.
    HasLocalRoute { to: IpAddr },
    /// Resolves a name as the client would. Answer: `Resolved`.
    Resolve {
        task: Option<EndpointId>,
        name: String,
        ipv6: bool,
    },
    /// Lists the servers that a task's `--dns` names.
    OwnResolvers { task: EndpointId },
    /// Chooses a source address and a free port. Answer: that, or why there is no route.
    Bind {
        task: Option<EndpointId>,
        proto: Proto,
        to: SocketAddr,
    },
    /// Like `Bind`, for a multicast or broadcast address. Answer: `GroupSource`, or why there is no route.
    BindToGroup { task: EndpointId, to: SocketAddr },
    /// Sends a probe to such an address. Answer: nothing, or the socket's error.
    SendToGroup { task: EndpointId, probe: Probe },
    /// Looks up a task's route. Answer: its next hop, or null.
    NextHop { task: EndpointId, from: IpAddr, to: IpAddr },
    /// Opens the taps.
    Watch(Watch),
    /// Sends the probe, and waits for its answer. Answer: `Response`.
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
    /// Like `Expect`, in those of the `gateways` that run on this node. The answer begins with the gateway's id.
    ExpectInGateway {
        id: u64,
        gateways: Vec<(NodeId, EndpointId)>,
        client: IpAddr,
        to: SocketAddr,
        wait: Duration,
        /// Whether this continues an earlier wait, so that the packets since then count.
        resumes: bool,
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
            Step::Expect { wait, .. } | Step::ExpectInGateway { wait, .. } => *wait + ANSWER_WAIT,
            _ => Duration::ZERO,
        };
        wait + STEP_MARGIN
    }
}

/// Which packets a node must capture, and where.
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

/// The address and the endpoint from which a task sends to a multicast or broadcast address.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GroupSource {
    pub from: SocketAddr,
    pub endpoint: EndpointId,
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
    /// The namespace that a network has on the IPVS data path.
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
    /// Whether this packet is an answer to `request`.
    pub(crate) fn answers(&self, request: &Sighting) -> bool {
        let reply = &self.packet;
        let request = &request.packet;
        match reply.kind {
            Kind::Syn => false,
            Kind::Datagram => reply.to == request.from,
            Kind::SynAck | Kind::Reset => reply.tag == request.tag,
        }
    }
}

/// Where a node's tables send packets for an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Forwarding {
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
    /// The namespaces that had a tap, whether or not it captured anything.
    pub tapped: Vec<Place>,
    /// Sightings of the probe.
    pub requests: Vec<Sighting>,
    /// Sightings of its answer.
    pub replies: Vec<Sighting>,
    /// The table that knows the destination as a service.
    pub service: Option<String>,
    /// The backend in the probe's flow entry.
    pub backend: Option<Entry<IpAddr>>,
    /// How the node forwards to each address that the probe may have been sent to.
    pub ways: BTreeMap<IpAddr, Entry<Forwarding>>,
    /// Sockets on the probe's port, where it arrived.
    pub listeners: Vec<Listener>,
    /// The tasks that have not joined the probe's multicast group.
    pub non_members: Vec<Place>,
    /// The packets that tasks route past netd.
    pub task_routes: Vec<TaskRoute>,
    /// Why endpoints of this node cannot answer, after changes in their namespaces.
    pub impaired: BTreeMap<EndpointId, String>,
    /// Reading the tables or sockets failed, so a missing entry proves nothing.
    #[serde(default)]
    pub tables_unread: bool,
    /// Drop counters that grew during the trace, by any traffic.
    pub drops: BTreeMap<String, u64>,
    /// The packets to groups that each endpoint has lost to its rate limit during the trace.
    pub rate_limited: BTreeMap<IpAddr, u64>,
    /// Set if the node sends through WireGuard.
    pub encryption: Option<model::api::EncryptionView>,
    pub problems: Vec<String>,
}

/// A task's own route for the probe, or for its answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskRoute {
    pub task: EndpointId,
    pub is_answer: bool,
    /// Where it leads, such as `into wg0` or `nowhere`.
    pub route: String,
}

/// A listening socket.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Listener {
    pub place: Place,
    pub address: IpAddr,
    /// Such as `nginx (pid 7) on 0.0.0.0:80`.
    pub text: String,
}

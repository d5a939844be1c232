//! The messages between nodes and managers.
//!
//! A client without a valid certificate sends one [`Opening`]. A member keeps a stream open, on which it sends
//! [`ToManager`] and receives [`ToNode`]. Either end can ask the other: a [`ManagerRequest`] gets a [`ManagerReply`],
//! and a [`NodeQuery`] gets a [`NodeAnswer`].
//!
//! The *intent* is the cluster's desired state. *Rows* are the records that each node publishes by gossip, such as
//! its endpoints. The names of fields and variants are the wire format, which the previous release must still understand.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use cluster::{
    addresses::AddressRequest,
    encryption::EncryptionReport,
    fences::FenceId,
    recovery::Survivor,
    redaction::{Edition, OwnServices},
};
use model::{
    Map,
    api::{CheckAnswer, EngineDescription, TaskCheck, TaskStatus},
    error::ApiError,
    ids::{EndpointId, NodeId, Vni},
    intent::{Availability, IntentDelta, Machine},
    problem::Problem,
    spec::PortSpec,
};
use netd_gossip::seal::GossipKey;
use netd_identity::{Credentials, Holding, Issued};
use serde::{Deserialize, Serialize};

use crate::{
    compact_delta::CompactDelta,
    task_reports::{LogFrom, LogPart, PastTasks, TaskReasons},
};

/// The single message that a client without a valid certificate may send.
#[derive(Serialize, Deserialize)]
pub enum Opening {
    /// Joins, or renews a certificate, with a token.
    Join(JoinRequest),
    /// Exchanges a certificate that is no longer valid.
    Return(ReturnRequest),
    /// Lists the managers, given a token's secret. Answered by [`ListAnswer`].
    List(Vec<u8>),
}

/// The cluster's id and the addresses of its managers.
#[derive(Serialize, Deserialize)]
pub struct ListAnswer {
    pub cluster: String,
    pub managers: Vec<String>,
}

/// Exchanges a certificate that is no longer valid for a new one.
#[derive(Serialize, Deserialize)]
pub struct ReturnRequest {
    /// The old certificate and its cross-certificates, in PEM.
    pub certificate: String,
    /// Certificate request, in PEM.
    pub csr: String,
    /// This connection's TLS `channel_binding`, signed with the node's key.
    pub proof: Vec<u8>,
}

/// Asks to join the cluster with a token.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token's secret.
    pub secret: Vec<u8>,
    /// Certificate request, in PEM.
    pub csr: String,
    /// Host name.
    pub hostname: String,
    /// Where the node would serve RPC as a manager, `ip:port`.
    #[serde(default)]
    pub rpc: Option<String>,
    /// Applies only to a new node.
    #[serde(default)]
    pub availability: Availability,
    /// The node's release. A node that names none is refused.
    #[serde(default)]
    pub version: Option<String>,
    /// Whether the node is behind NAT.
    #[serde(default)]
    pub behind_nat: bool,
}

/// The identity that a manager grants to a joining node, and how to reach the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct JoinAnswer {
    pub cluster: String,
    pub node: NodeId,
    pub issued: Issued,
    pub managers: Vec<String>,
    /// Managers' gossip addresses, as far as they are known.
    #[serde(default)]
    pub gossip: Vec<SocketAddr>,
    /// Address that the node came from, as the manager sees it.
    pub seen: IpAddr,
}

/// The difference between two reports. See [`crate::report_changes`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ReportChanges {
    /// The new report. Its `tasks` and `past` have only the slots that are new or differ.
    pub(crate) report: NodeReport,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) removed_tasks: BTreeSet<EndpointId>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) removed_past: BTreeSet<EndpointId>,
}

/// A node's status. Each report replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The revision of the intent that the node has applied to its kernel.
    pub applied: u64,
    /// Always empty. A leader of the previous release refuses a report without this key.
    pub problems: Vec<String>,
    /// The node's problems and warnings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problem_details: Vec<Problem>,
    /// All tasks placed on the node.
    pub tasks: Map<EndpointId, TaskStatus>,
    /// Tasks that have ended.
    #[serde(default)]
    pub past: PastTasks,
    /// The reasons of `tasks` and `past`, while the report travels.
    #[serde(default, skip_serializing_if = "TaskReasons::is_empty")]
    pub reasons: TaskReasons,
    /// The highest applied row version of each owner, including itself. Only owners with draining endpoints are
    /// required.
    pub held: BTreeMap<NodeId, u64>,
    /// Which certificates and keys the node has. Key rotation waits on this.
    #[serde(default)]
    pub holds: Holding,
    #[serde(default)]
    pub machine: Machine,
    /// Why its data path was chosen.
    #[serde(default)]
    pub datapath: String,
    /// The node has no runner and no running task.
    #[serde(default)]
    pub idle: bool,
    /// netd-run has not been connected for longer than a restart takes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_netd_run: bool,
    /// Its Docker engine, once netd-run has described it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<Box<EngineDescription>>,
    /// Absent while encryption is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionReport>,
    /// With eBPF, the host's forwarding rules that refuse clients of published ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bypassed: Vec<model::api::PortGuard>,
    /// The outside machines in the networks' subnets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<cluster::outside_peers::PeerReport>,
}

/// The error reason with which a manager refuses a second host that claims the identity of a connected node.
pub const DUPLICATE: &str = "duplicate";

/// Node to manager.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToManager {
    /// The first message. `revision` is that of the node's intent, or 0.
    Hello {
        revision: u64,
        version: String,
        /// Random for each run of netd, to tell a node from a copy of its disk.
        #[serde(default)]
        instance: u64,
        /// That of the node's intent, if it is redacted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        edition: Option<Edition>,
    },
    Report(Box<NodeReport>),
    /// Stands for a `Report`, if an earlier one was sent on this stream.
    ReportChanges(Box<ReportChanges>),
    /// Answered by [`ToNode::Reply`] with the same id.
    Request {
        id: u64,
        request: ManagerRequest,
    },
    /// Answer to [`ToNode::Ask`].
    Answer {
        id: u64,
        answer: NodeAnswer,
    },
    /// Heartbeat.
    Ping,
    /// Sent instead of `Hello`: a Raft stream between managers follows.
    Raft {
        /// The sender's Raft id.
        from: u64,
        /// The recipient's Raft id.
        to: u64,
    },
    /// Sent instead of `Hello`: forwarded HTTP requests follow.
    Http,
}

/// A node's request to a manager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ManagerRequest {
    /// Requests one more address block of a network.
    NeedBlock { vni: Vni },
    /// A read of the manager's memory, or a request that a worker relays. The package `netd-api` defines the text.
    Query { path: QueryText },
    /// A new certificate for the same key.
    Renew { csr: String },
    /// Remove this node from the cluster.
    Leave,
    /// Requests the Raft id for an empty log. The reply is `old`, or a new id if `old` may have voted.
    Raft { old: u64 },
    /// Returns unused address blocks.
    ReleaseBlocks { vni: Vni, blocks: BTreeSet<u32> },
    /// Takes or returns single addresses.
    Addresses { vni: Vni, request: AddressRequest },
    /// Asks for a revision that a majority confirms as the newest.
    Lease,
    /// Confirms that this node has stopped the tasks behind its fence, so that their replacements may start.
    LiftFence(FenceId),
    /// After a restore from a backup, reports what this node knows that the restored log lacks.
    Survived(#[serde(with = "model::json_text")] Box<Survivor>),
}

/// The successful result of a [`ManagerRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub enum ManagerReply {
    Block { number: u32 },
    Query { status: u16, body: QueryText },
    Certificate(Issued),
    Left,
    Raft { id: u64 },
    Released,
    Addresses { revision: u64 },
    Revision(u64),
}

/// A query or its answer. Either may hold a secret, so `Debug` shows nothing of it.
#[derive(Clone, Serialize, Deserialize)]
pub struct QueryText(pub String);

impl<T: Into<String>> From<T> for QueryText {
    fn from(text: T) -> QueryText {
        QueryText(text.into())
    }
}

impl std::fmt::Debug for QueryText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("QueryText(..)")
    }
}

/// Manager to node.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToNode {
    /// Answer to [`ToManager::Hello`], and again when the keys change.
    Welcome { keys: Vec<GossipKey> },
    /// An increment of the intent. One from revision 0 is the full intent.
    Delta(Box<IntentDelta>),
    /// A large increment, in a shorter encoding.
    CompactDelta(Box<CompactDelta>),
    /// Precedes a redacted intent, and each of its increments that needs values. Only once the upgrade is finished.
    OwnServices(OwnServices),
    /// Answered by [`ToManager::Answer`].
    Ask { id: u64, ask: NodeQuery },
    /// All living nodes hold the node's rows up to this version.
    Held { version: u64 },
    /// Answer to [`ToManager::Request`].
    Reply {
        id: u64,
        reply: Result<ManagerReply, ApiError>,
    },
    /// The stream ends, and why.
    Refused(ApiError),
    /// Redirects the node to the leader, which collects the reports.
    Leader { node: NodeId, addr: String },
    /// Heartbeat.
    Ping,
}

/// A manager's query to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeQuery {
    /// Whether a port can be published on the node. For an automatic port, only whether the node has its address.
    PortFree(PortSpec),
    /// The same for a range, which the programs in `except` may hold.
    RangeFree {
        range: model::PortRange,
        except: Vec<String>,
    },
    /// Which ports of [`PortSpec::AUTO`] are in use there.
    PortsInUse,
    /// Which subnets its own routes lead to, so that no network overlaps them.
    HostRoutes,
    /// Whether the node is on the link of an address, and no machine has it there.
    AddressFree(IpAddr),
    /// Whether the node has a device on which a provider could deliver an address.
    /// [`NodeAnswer::Free`] means yes, and [`NodeAnswer::NotHere`] no.
    HasUplink(IpAddr),
    /// Where it would serve the managers' RPC, if it were a manager.
    ManagerAddress,
    /// Whether its netd-run could start such a task.
    CanRun(Box<TaskCheck>),
    /// Reads task logs.
    Logs {
        /// The start position for each task.
        from: BTreeMap<EndpointId, LogFrom>,
        /// For logs that are not being continued: the earliest time to include, in ms since 1970.
        #[serde(default)]
        since_ms: Option<u64>,
        /// For a tail: the time before which its lines were written.
        #[serde(default)]
        tail_before_ms: Option<u64>,
        /// Approximate limit of the total size, in bytes.
        max: usize,
        /// Holds back an unterminated last line.
        follow: bool,
    },
}

/// A node's answer to a [`NodeQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeAnswer {
    /// The port is free.
    Free,
    /// The port or address is in use.
    Taken {
        /// The holder, e.g. `nginx (pid 812)`.
        owner: String,
        /// The name of the holder's program, if it is a known process.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        program: Option<String>,
        /// Whether an address is held by another machine, which has answered this node's probe. `None` for a port,
        /// and for a subnet's network or broadcast address, which no machine holds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        by_neighbour: Option<bool>,
    },
    /// The node has no such address, device or runner.
    NotHere,
    /// Answers `NodeQuery::PortsInUse`.
    Ports {
        /// Ascending.
        ports: Vec<u16>,
    },
    /// Answers `NodeQuery::HostRoutes`.
    Routes {
        /// Without default routes, loopback and netd's own.
        subnets: Vec<ipnet::IpNet>,
        /// The subnets of the default pools in which the host talks to an address.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        with_peers: BTreeSet<ipnet::IpNet>,
    },
    /// Answers `NodeQuery::ManagerAddress`.
    Address {
        /// `ip:port`.
        addr: std::net::SocketAddr,
    },
    /// Answers `NodeQuery::Logs`.
    Logs {
        /// One chunk for each task.
        parts: BTreeMap<EndpointId, LogPart>,
        /// Unreadable logs, with the reason.
        problems: BTreeMap<EndpointId, String>,
        /// The tasks in `problems` that have no log yet.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        without_log: BTreeSet<EndpointId>,
    },
    /// Answers `NodeQuery::CanRun`.
    Verdict(CheckAnswer),
    /// The query failed.
    Failed { why: String },
}

impl JoinAnswer {
    /// Builds the node's credentials. `addr` is the manager that answered. The gossip keys are added later.
    pub fn into_credentials(self, addr: SocketAddr) -> Credentials {
        Credentials {
            cluster: self.cluster,
            node: self.node,
            role: self.issued.role,
            certificate: self.issued.certificate,
            ca: self.issued.ca,
            issuer: self.issued.issuer,
            gossip: Vec::new(),
            managers: prefer_address(self.managers, addr),
        }
    }
}

/// Moves or adds `addr` to the front of `managers`, so that the address that worked is tried first.
pub fn prefer_address(mut managers: Vec<String>, addr: SocketAddr) -> Vec<String> {
    let addr = addr.to_string();
    managers.retain(|m| *m != addr);
    managers.insert(0, addr);
    managers
}

//! Requests and answers that create, join, inspect, change, back up and leave a cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeHealth;
use crate::{
    ids::NodeId, intent::Availability, intent::Role, problem::Problem, reasons::problem_lines::optional_line,
    settings::ClusterSettings,
};

/// `POST /v1/cluster/init`: creates a cluster with this node as its only manager.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ClusterInit {
    /// Address that other nodes use to reach this node, or the device that has it: `ADDR[:PORT]`. The host itself need
    /// not have the address (NAT). The port is that of the managers' RPC. Default: the only address that is not
    /// loopback.
    pub advertise_addr: Option<String>,
    /// Address that the managers' RPC listens on, `ADDR[:PORT]`. Default: the value in the node's configuration.
    pub listen_addr: Option<String>,
    /// Address or device that other nodes send VXLAN packets to. Default: the advertised address.
    pub data_path_addr: Option<String>,
    /// Gossip port, UDP and TCP. Default: the value in the node's configuration.
    pub gossip_port: Option<u16>,
    /// URL of a registry where this node announces itself while it is a manager. Default: the value in the node's
    /// configuration.
    pub announce: Option<String>,
    /// Initial cluster settings, key to value, as in `POST /v1/cluster/update`. A setting that is missing here takes
    /// its value from the node's configuration, else its built-in default.
    pub settings: BTreeMap<String, String>,
}

/// Answer to `POST /v1/cluster/init`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterInitAnswer {
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Id of this node.
    pub node: NodeId,
    /// Address at which other nodes join, `ip:port`.
    pub addr: String,
    /// Join token for workers.
    pub worker_token: String,
    /// Key that unlocks managers after a restart; only with `autolock`. `GET /v1/cluster/unlock-key` returns it later.
    #[serde(default)]
    pub unlock_key: Option<String>,
}

impl std::fmt::Debug for ClusterInitAnswer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The other fields are secret.
        f.debug_struct("ClusterInitAnswer")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// `POST /v1/cluster/join`: makes this node a member of a cluster.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterJoin {
    /// Join token. It pins the cluster's CA and proves the right to join.
    pub token: String,
    /// Address of a manager, `host[:port]`. Empty: netd asks the registry in `discover`.
    #[serde(default)]
    pub addr: String,
    /// URL of a registry that lists managers: `nodes://`, `file://`, `dns://`, `token://`, `etcd://`, `consul://` or
    /// `zk://`.
    #[serde(default)]
    pub discover: Option<String>,
    /// Address that other nodes use to reach this node, or the device that has it: `ADDR[:PORT]`. Default: the address
    /// that routes to the manager.
    #[serde(default)]
    pub advertise_addr: Option<String>,
    /// Address that the managers' RPC listens on while this node is a manager, `ADDR[:PORT]`. Default: the value in the
    /// node's configuration.
    #[serde(default)]
    pub listen_addr: Option<String>,
    /// Address or device that other nodes send VXLAN packets to. Default: the advertised address.
    #[serde(default)]
    pub data_path_addr: Option<String>,
    /// Gossip port, UDP and TCP. Default: the value in the node's configuration.
    #[serde(default)]
    pub gossip_port: Option<u16>,
    /// URL of a registry where this node announces itself while it is a manager. Default: the value in the node's
    /// configuration.
    #[serde(default)]
    pub announce: Option<String>,
    /// Whether the scheduler may place tasks on the node from the start. A node that the cluster already knows keeps
    /// its availability.
    #[serde(default)]
    pub availability: Availability,
}

impl std::fmt::Debug for ClusterJoin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The other fields are secret.
        f.debug_struct("ClusterJoin")
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

/// Answer to `POST /v1/cluster/join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterJoinAnswer {
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Id of this node.
    pub node: NodeId,
    /// Role of this node.
    pub role: Role,
}

/// The whole answer to `POST /v1/cluster/join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterJoined {
    /// The new member.
    #[serde(flatten)]
    pub member: ClusterJoinAnswer,
    /// Set if this node is on hold, or if the other nodes seem unable to reach it.
    #[serde(default, with = "optional_line", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub warning: Option<Problem>,
    /// Set if this host talks to an outside machine in a network's subnet. The node works all the same.
    #[serde(default, with = "optional_line", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub peer_warning: Option<Problem>,
}

/// `POST /v1/cluster/advertise`: gives this node another address. It keeps its identity and its tasks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterAdvertise {
    /// Address that other nodes use to reach this node, or the device that has it: `ADDR[:PORT]`.
    pub advertise_addr: String,
    /// Address that the managers' RPC listens on, `ADDR[:PORT]`. Default: as before, unless that was the old address.
    #[serde(default)]
    pub listen_addr: Option<String>,
    /// Address or device that other nodes send VXLAN packets to. Default: as before, unless that was the old address.
    #[serde(default)]
    pub data_path_addr: Option<String>,
    /// Address of a manager, `host[:port]`, if the managers have moved too.
    #[serde(default)]
    pub manager: Option<String>,
}

/// Answer to `POST /v1/cluster/advertise`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AdvertiseAnswer {
    /// Address that this node advertises now.
    pub addr: String,
    /// Host names of the nodes that did not answer in time. They learn the address when they are back.
    pub unreached: Vec<String>,
}

/// `POST /v1/cluster/leave`: removes this node from its cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ClusterLeave {
    /// Leave even if this node is the last manager or no manager can be notified.
    pub force: bool,
}

/// A manager's part in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Vote {
    /// Votes on the log.
    Voter,
    /// Receives the log, and becomes a voter once it has caught up.
    Learner,
    /// Is to become a manager, but has not contacted the leader yet.
    None,
}

/// A member of the cluster. `GET /v1/cluster/members` returns a list of these.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberView {
    /// Id of the node.
    pub id: NodeId,
    /// Host name of the node.
    pub hostname: String,
    /// Role of the node.
    pub role: Role,
    /// Address that the node gossips on.
    pub addr: Option<String>,
    /// Health of the node, as seen by the node that answers.
    pub health: NodeHealth,
    /// Index of the last entry in its log; managers only.
    pub log_index: Option<u64>,
    /// Raft term; managers only.
    pub term: Option<u64>,
    /// Whether this manager is the leader.
    pub leader: bool,
    /// Its part in Raft; managers only.
    #[serde(default)]
    pub vote: Option<Vote>,
    /// Index of the last log entry that it has applied; managers only.
    #[serde(default)]
    pub applied: Option<u64>,
    /// Whether it responds to the manager that answers this request; managers only.
    #[serde(default)]
    pub reachable: Option<bool>,
    /// Round-trip time from the manager that answers this request, in microseconds; other managers only.
    #[serde(default)]
    pub round_trip_us: Option<u64>,
    /// Reason why it cannot be reached or cannot do its work.
    #[serde(default)]
    pub problem: Option<String>,
}

/// `GET /v1/cluster/quorum`: whether the cluster accepts changes, and how many more managers may fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuorumView {
    /// Number of managers that vote.
    pub voters: u32,
    /// Number of managers that will vote once they have caught up.
    pub learners: u32,
    /// Number of voters that must agree on a change.
    pub quorum: u32,
    /// Number of voters that respond to the manager that answers, itself included.
    pub reachable: u32,
    /// Number of voters that may still fail before the cluster refuses changes.
    pub tolerated: u32,
    /// Id of the leader, if known.
    pub leader: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// Reason why the cluster cannot be changed at present.
    pub problem: Option<String>,
    /// Advice about the number of managers.
    pub warning: Option<String>,
}

/// `POST /v1/cluster/transfer`: hands leadership to another manager.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Transfer {
    /// Id or host name of the next leader. Default: the manager whose log is the most complete.
    pub to: Option<String>,
}

/// Answer to `POST /v1/cluster/transfer`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TransferAnswer {
    /// Id of the new leader.
    pub leader: NodeId,
}

/// `POST /v1/cluster/backup`: returns an encrypted copy of the managers' whole state, secrets included.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// Passphrase, or the bytes of a key file in base64.
    pub secret: String,
}

/// Answer to `POST /v1/cluster/backup`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupAnswer {
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Index of the last log entry that the backup contains.
    pub index: u64,
    /// Content of the backup file, base64.
    pub file: String,
}

/// `POST /v1/cluster/restore`: creates a cluster from a backup, with this node as its only manager.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// Passphrase, or the bytes of a key file in base64, that the backup was made with.
    pub secret: String,
    /// Content of the backup file, base64.
    pub file: String,
    /// Address that other nodes use to reach this node, or the device that has it: `ADDR[:PORT]`. Default: the only
    /// address that is not loopback.
    #[serde(default)]
    pub advertise_addr: Option<String>,
    /// Restore even if a manager of the old cluster still responds.
    #[serde(default)]
    pub force: bool,
}

/// Answer to `POST /v1/cluster/restore` and `POST /v1/cluster/recover`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AloneAnswer {
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Id of this node, now the only manager.
    pub node: NodeId,
    /// Revision at which the cluster continues.
    pub revision: u64,
    /// The other managers of the old cluster, each as `HOSTNAME (ID)`. They are workers now.
    pub former: Vec<String>,
    /// The backup's format, if that was too old to serve. The cluster then has the format of the previous release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raised_from: Option<String>,
}

/// `GET /v1/cluster`: the cluster as a whole.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterView {
    /// Id of the cluster, 32 hexadecimal digits.
    pub id: String,
    /// Newest revision that this node knows.
    pub revision: u64,
    /// Number of managers.
    pub managers: u32,
    /// Number of nodes, managers included.
    pub nodes: u32,
    /// Settings as data.
    pub settings: ClusterSettings,
    /// Settings as text, in display order.
    pub table: Vec<SettingView>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
    /// Certificate (PEM) of the CA that signs the nodes' certificates.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub root: String,
    /// Whether the CA is being replaced.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub ca_rotating: bool,
}

/// A setting of the cluster, as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingView {
    /// Name of the setting.
    pub key: String,
    /// Current value.
    pub value: String,
    /// Default value.
    pub default: String,
    /// Allowed values.
    pub range: String,
    /// Effect of the setting.
    pub help: String,
}

/// `POST /v1/cluster/update`: changes settings, all of them or none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterUpdate {
    /// New values by setting, in the form that `netctl cluster update` accepts.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// Annotations to set; null removes one.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: BTreeMap<String, Option<String>>,
}

/// `POST /v1/discover`: looks up managers in a registry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Discover {
    /// URL of the registry: `nodes://`, `file://`, `dns://`, `token://`, `etcd://`, `consul://` or `zk://`.
    pub url: String,
}

/// Answer to `POST /v1/discover`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Discovered {
    /// Addresses of managers, `host:port`.
    pub addresses: Vec<String>,
}

//! API responses about a node's *data path*, the mechanism that forwards its packets: eBPF or IPVS.
//!
//! Nodes with eBPF report their host's forwarding rules as [`PortGuard`]s, from which [`crate::bypass`] derives
//! warnings.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::{Proto, row::Datapath, spec::FlowTimeouts};

/// Answer to `GET /v1/datapath`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DatapathChoice {
    /// The data path of the node that answers.
    pub datapath: Datapath,
    /// The reason, for people.
    pub why: String,
}

/// An item of `GET /v1/cluster/bypassed-rules`: nodes with eBPF whose hosts have the same forwarding rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BypassedRules {
    /// Host names.
    pub nodes: Vec<String>,
    /// The effect that the rules would have on published ports.
    pub guards: Vec<PortGuard>,
}

/// Answer to `GET /v1/collisions` and `GET /v1/cluster/collisions`: outside machines in the networks' subnets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Collisions {
    /// The machines whose addresses netd has not given out.
    pub peers: Vec<OutsidePeer>,
    /// Messages about the outside packets of the last five minutes, unless they are among the status's problems.
    pub warnings: Vec<String>,
}

/// An outside machine with which a node is talking, at an address in a network's subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OutsidePeer {
    /// The machine's address.
    pub address: IpAddr,
    /// The address of the other family that netd would give out together with it.
    pub counterpart: Option<IpAddr>,
    /// Host name of one node that talks to it.
    pub node: String,
}

/// The clients that a host's forwarding rules keep from a range of ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PortGuard {
    /// The chains with the rules, for people.
    pub chains: String,
    /// Transport protocol.
    pub proto: Proto,
    /// Lowest port.
    pub first: u16,
    /// Highest port.
    pub last: u16,
    /// Ranges of addresses, each with its first and its last.
    pub refused: Vec<(IpAddr, IpAddr)>,
    /// If false, the rules have conditions that netd cannot read, and may refuse fewer clients.
    pub exact: bool,
    /// Whether some clients are refused only on their way to `docker_gwbridge`, which no packet takes under netd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub names_swarm_bridge: bool,
    /// Whether the host leads published ports through these rules. It is false only on a node of the previous release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_applied: bool,
}

impl PortGuard {
    /// The maximum number of guards that one host reports.
    pub const MAX: usize = 128;
    /// The maximum length of `refused`.
    pub const MAX_RANGES: usize = 32;
}

/// netd's data path in one network namespace of the node that answers. Use it to point other tools at the right place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DatapathLocation {
    /// Path of the network namespace; null: the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// netd's devices there, name to purpose.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, String>,
    /// Place that holds the rules, in words.
    pub rules: String,
    /// How long idle flows are remembered there; null: not configurable there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<FlowTimeouts>,
    /// Commands that show the data path. Run them as root on that node.
    pub look: Vec<String>,
}

//! `/v1/addresses`: the cluster's floating addresses.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{Mac, NodeId, floating::AddressMover, problem::Problem, reasons::problem_lines::optional_line};

pub use crate::floating::{AddressSpec, AddressState};

/// `PUT /v1/addresses/{address}`
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct AddressRequest {
    /// Only a node that meets all of them holds the address. They have the form of a service's constraints.
    pub constraints: Vec<String>,
    /// The job that moves the address. Each request with it runs the job again. Without it, an existing address keeps
    /// its job, and the nodes elect the holder of a new one on its link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_by: Option<AddressMover>,
}

/// `GET /v1/addresses/{address}`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressView {
    pub address: IpAddr,
    pub constraints: Vec<String>,
    /// The living node that has the address.
    pub holder: Option<AddressNode>,
    /// The other nodes on its link, or all others if a job moves it.
    pub others: Vec<AddressNode>,
    /// Why it has no holder, or how its job fails.
    #[serde(default, with = "optional_line")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub problem: Option<Problem>,
    /// Present if a job moves the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_by: Option<AddressMoveView>,
}

impl AddressView {
    /// The nodes that could take the address now.
    pub fn standbys(&self) -> impl Iterator<Item = &AddressNode> {
        self.others.iter().filter(|node| node.state == AddressState::Standby)
    }

    pub fn is_held_by(&self, node: NodeId) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.id == node)
    }

    /// The host name of the node for which the address's job has yet to succeed.
    pub fn moving_to(&self) -> Option<&str> {
        self.moved_by.as_ref()?.moving_to.as_deref()
    }
}

/// The job that moves an address, and its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressMoveView {
    /// The name of the job.
    pub job: String,
    /// Whether the provider translates the address to `holder_address`.
    pub translated: bool,
    /// How long one run may take, ms.
    pub timeout_ms: u64,
    /// The holder's own address, which the job gets in `NETD_HOLDER_ADDRESS`.
    pub holder_address: Option<IpAddr>,
    /// The host name of the node for which the job has yet to succeed.
    pub moving_to: Option<String>,
    /// The number of runs in a row that have failed.
    pub failures: u32,
}

/// A node on the link of a floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressNode {
    pub id: NodeId,
    pub hostname: String,
    /// Its MAC on that link.
    pub mac: Mac,
    pub state: AddressState,
    /// Why it would not take the address now.
    pub why: Option<String>,
}

/// The answer to `POST /v1/addresses/handover`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressHandover {
    /// The addresses that this node has given up.
    pub moved: Vec<IpAddr>,
    /// Those that no other node took.
    pub kept: Vec<IpAddr>,
}

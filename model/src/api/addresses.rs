//! `/v1/addresses`: the cluster's floating addresses.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use crate::floating::{AddressSpec, AddressState};
use crate::ids::{Mac, NodeId};

/// `GET /v1/addresses/{address}`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressView {
    pub address: IpAddr,
    pub constraints: Vec<String>,
    /// The living node that has the address.
    pub holder: Option<AddressNode>,
    /// The other nodes on its link. Standbys take it in this order.
    pub others: Vec<AddressNode>,
    /// Why it has no holder.
    pub problem: Option<String>,
}

impl AddressView {
    /// The nodes that could take the address now.
    pub fn standbys(&self) -> impl Iterator<Item = &AddressNode> {
        self.others.iter().filter(|node| node.state == AddressState::Standby)
    }

    pub fn is_held_by(&self, node: NodeId) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.id == node)
    }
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

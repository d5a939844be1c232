//! Floating addresses: addresses of the cluster on the nodes' own link, which one node holds at a time.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ids::Mac;

/// `PUT /v1/addresses/{address}`, and the stored form.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct AddressSpec {
    /// Only a node that meets all of them holds the address. They have the form of a service's constraints.
    pub constraints: Vec<String>,
}

/// A node's part for a floating address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum AddressState {
    /// It cannot take the address.
    Unable,
    /// It can take the address.
    Standby,
    /// It has the address until a standby takes it.
    Leaving,
    /// It has the address.
    Holding,
}

/// The facts of a node on the link of a floating address. Other nodes have no such row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRow {
    /// The node's MAC on that link.
    pub mac: Mac,
    /// The node's own address on that link.
    pub own: IpAddr,
    /// It disregards constraints and availability, which each reader takes from its intent.
    pub state: AddressState,
    /// Higher than that of every earlier holder that the node knew of. A dead holder's row cannot change.
    pub term: u64,
    /// Why it does not take the address.
    pub obstacle: Option<String>,
}

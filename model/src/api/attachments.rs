//! Attachments: the endpoints of container runtimes that speak CNI.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::endpoints::EndpointView;
use crate::ids::{Name, Proto};
use crate::row::Aliases;

/// A folder beside netd's socket. A file with an attachment's id asks for its removal, and works while netd is down.
pub const DETACH_FOLDER: &str = "detach";

/// `PUT /v1/attachments/ID`: creates the endpoint ID with its names and ports in one step. It ends with its namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AttachmentCreate {
    /// Name of the network.
    pub network: Name,
    /// Path of an existing network namespace.
    pub netns: String,
    /// Name of the new interface in that namespace.
    pub interface: String,
    /// Text by which a client finds its attachments again, up to 255 bytes.
    #[serde(default)]
    pub owner: String,
    /// Service that the endpoint becomes a backend of.
    #[serde(default)]
    pub service: Option<Name>,
    /// A fixed address of either family, or both of a pair.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Its DNS names.
    #[serde(default)]
    pub aliases: Aliases,
    /// Ports of this node that lead to it, up to 1,024.
    #[serde(default)]
    pub ports: Vec<PortMapping>,
}

/// A port of one node that leads to one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PortMapping {
    /// Port on the node, 1-65535.
    pub published: u16,
    /// Port of the endpoint, 1-65535.
    pub target: u16,
    /// Transport protocol.
    pub proto: Proto,
    /// Address of the node that answers. `0.0.0.0` and `::` stand for all of one family. Default: all.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

impl PortMapping {
    /// Most mappings of one attachment.
    pub const MAX: usize = 1024;
}

/// An attachment of this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AttachmentView {
    /// Its endpoint. All routes of endpoints work on it.
    pub endpoint: EndpointView,
    /// As in the request.
    pub owner: String,
    /// The addresses of its interface.
    pub addresses: Vec<InterfaceAddress>,
    /// As in the request.
    pub ports: Vec<PortMapping>,
}

/// An address of an attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InterfaceAddress {
    /// The address with the length of its subnet.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub address: IpNet,
    /// Next hop of its routes.
    pub gateway: IpAddr,
}

//! Specifications from users: networks, services, published ports.

mod json;
mod packed;
mod service;

use crate::ids::Vni;
use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use current::spec::*;
pub use service::ServiceSpec;

/// Specification of a network. Missing subnets come from the cluster's default pools.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkSpec {
    /// IPv4 subnet, /8 to /24. It must not overlap another network or a route of a host. Default: a free part of
    /// `default-addr-pool`.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet: Option<Ipv4Net>,
    /// Whether tasks get IPv6 addresses as well.
    pub ipv6: bool,
    /// IPv6 subnet, /48 to /104. Implies `ipv6`. Default with `ipv6`: a /64 of the cluster's ULA prefix.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet6: Option<Ipv6Net>,
    /// Whether the network is isolated: no masquerading, and no names are forwarded.
    pub internal: bool,
    /// MTU in the network, bytes. Default: the underlay's minus the VXLAN overhead, 50 (70 over IPv6).
    pub mtu: Option<u16>,
    /// VXLAN network identifier. Default: a free one.
    pub vni: Option<Vni>,
    // The log holds the last two fields in `Command::Annotated`.
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it. With the labels, 64 KiB at most.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub annotations: BTreeMap<String, String>,
}

//! Requests and answers about the addresses of a network.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use serde::{Deserialize, Serialize};

use crate::{defaults::is_default, spec::Ipam};

/// How full a network is. An IPv4 address and its IPv6 counterpart count as one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct AddressUsage {
    /// Number of addresses that netd may choose from.
    pub capacity: u32,
    /// How many of these are VIPs, belong to endpoints, or are kept for slots.
    pub used: u32,
    /// Limits on the addresses that the network gives out.
    #[serde(skip_serializing_if = "is_default")]
    pub ipam: Ipam,
    /// The fixed addresses of services' slots, each with its holder in words.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, String>"))]
    pub fixed: BTreeMap<Ipv4Addr, String>,
}

impl AddressUsage {
    /// Whether 90 % or more are in use.
    pub fn is_nearly_full(&self) -> bool {
        u64::from(self.used) * 10 >= u64::from(self.capacity) * 9
    }
}

/// `POST /v1/networks/NAME/reservations`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ReservationRequest {
    /// The wanted IPv4 or IPv6 address. Default: a free one.
    pub address: Option<IpAddr>,
}

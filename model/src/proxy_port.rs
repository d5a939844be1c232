//! The stored record of the ports to which the HTTPS proxy connects. `model/src/proxy_reach.rs` explains its
//! use.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::Name;

/// A TCP port at one of a service's virtual addresses, to which an HTTPS route leads or has led.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxyPort {
    /// The network of `address`.
    pub network: Name,
    pub address: Ipv4Addr,
    pub port: u16,
    /// The route has gone. The proxy keeps its open connections, but cannot open another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
}

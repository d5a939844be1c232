//! The section `[dns]`.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
};

use serde::Deserialize;

/// `[dns]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DnsSection {
    /// Address inside task namespaces, port 53. Default 127.0.0.11.
    pub address: Ipv4Addr,
    /// File that names the host's resolvers, for foreign names. Default `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Whether a program in the kernel answers the cluster's names. Default `auto`.
    pub kernel: KernelDns,
    /// Loopback address and port on which netd answers processes of the host. Default: none.
    pub host_listen: Option<SocketAddrV4>,
}

impl Default for DnsSection {
    fn default() -> Self {
        DnsSection {
            address: Ipv4Addr::new(127, 0, 0, 11),
            resolv_conf: "/etc/resolv.conf".into(),
            kernel: KernelDns::Auto,
            host_listen: None,
        }
    }
}

/// `[dns] kernel`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KernelDns {
    /// If the kernel loads the program.
    Auto,
    Off,
}

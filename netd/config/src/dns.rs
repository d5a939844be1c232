//! The configuration's section `[dns]`, for the resolver through which tasks look up services by name.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
};

use serde::Deserialize;

/// `[dns]`: where netd's resolver listens, and where it forwards to.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DnsSection {
    /// The resolver's address inside each task's network namespace, on port 53. Default 127.0.0.11.
    pub address: Ipv4Addr,
    /// The file that lists the resolvers for names outside the cluster. Default `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// Whether an eBPF program answers queries for the cluster's names. Default `auto`.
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

/// The values of `dns.kernel`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KernelDns {
    /// Use the eBPF program if the kernel can load it.
    Auto,
    /// Answer all queries in the daemon.
    Off,
}

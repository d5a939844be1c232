//! Errors of setting up the WireGuard device.

use std::io;

use crate::{netlink::NetlinkError, netns::NetnsError, rtnl::RtnlError};

/// Why encryption cannot be set up. No variant contains a key, so all are safe to log.
#[derive(Debug, thiserror::Error)]
pub enum WireguardError {
    #[error("{}", model::hint::inline("this kernel has no WireGuard", &crate::modules::advice("wireguard", "CONFIG_WIREGUARD")))]
    Missing,
    #[error("another program holds WireGuard's port {0}/udp; try: netctl cluster update encryption-port=PORT")]
    PortHeld(u16),
    /// The described device or namespace lacks netd's alias.
    #[error("{0} exists and is not netd's, which needs that name for encryption; hint: rename or remove it")]
    Foreign(String),
    #[error("cannot configure wireguard-go through its socket in /run/wireguard; hint: start it again")]
    Userspace(#[source] io::Error),
    #[error("cannot open a socket for probes through WireGuard; hint: give netd CAP_NET_RAW")]
    Probe(#[source] io::Error),
    #[error("cannot configure the WireGuard device")]
    Netlink(#[from] NetlinkError),
    #[error("cannot read the WireGuard device")]
    Rtnl(#[from] RtnlError),
    #[error("cannot use the namespace of WireGuard")]
    Netns(#[from] NetnsError),
}

//! Errors of setting up the WireGuard device.

use std::io;

use model::problem::Explain;

use crate::{netlink::NetlinkError, netns::NetnsError, rtnl::RtnlError};

/// Why encryption cannot be set up. No variant contains a key, so all are safe to log.
#[derive(Debug, thiserror::Error)]
pub enum WireguardError {
    #[error("this kernel has no WireGuard")]
    Missing,
    #[error("another program holds WireGuard's port {0}/udp")]
    PortHeld(u16),
    /// The described device or namespace lacks netd's alias.
    #[error("{0} exists and is not netd's, which needs that name for encryption")]
    Foreign(String),
    #[error("cannot configure wireguard-go through its socket in /run/wireguard")]
    Userspace(#[source] io::Error),
    #[error("cannot open a socket for probes through WireGuard")]
    Probe(#[source] io::Error),
    #[error("cannot configure the WireGuard device")]
    Netlink(#[from] NetlinkError),
    #[error("cannot read the WireGuard device")]
    Rtnl(#[from] RtnlError),
    #[error("cannot use the namespace of WireGuard")]
    Netns(#[from] NetnsError),
}

impl Explain for WireguardError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Missing => Some(crate::modules::advice("wireguard", "CONFIG_WIREGUARD")),
            Self::PortHeld(_) => Some("netctl cluster update encryption-port=PORT".to_owned()),
            Self::Foreign(_) => Some("rename or remove it".to_owned()),
            Self::Userspace(_) => Some("start it again".to_owned()),
            Self::Probe(_) => Some("give netd CAP_NET_RAW".to_owned()),
            Self::Netlink(e) => e.remedy(),
            Self::Rtnl(e) => e.remedy(),
            Self::Netns(e) => e.remedy(),
        }
    }
}

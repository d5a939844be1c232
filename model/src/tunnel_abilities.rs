//! What a node can do to protect the tunnel between nodes. `cluster::encryption` decides from it.

use serde::{Deserialize, Serialize};

/// How one node can keep its tasks' traffic from being read on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelAbilities {
    /// The kernel has WireGuard, or wireguard-go runs for netd.
    pub has_wireguard: bool,
    /// The user has named a WireGuard, tun or xfrm device for the tunnel, so its packets leave by no other.
    pub is_on_named_vpn: bool,
    /// The node has a loopback address, and so can have no peers.
    pub is_on_loopback: bool,
}

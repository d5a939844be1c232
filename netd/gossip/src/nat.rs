//! Addresses of nodes behind NAT.
//!
//! Only the WireGuard tunnel reaches such a node. It must therefore be a worker, and the cluster must stay
//! encrypted. Its private address may not be unique, so other nodes refer to it by a placeholder address.
//! `cluster::nat` has the rules that admit it.
//!
//! # Gossip and streams
//!
//! While the cluster has a node behind NAT, every netd also listens for gossip in WireGuard's namespace. A pair of
//! nodes uses that way if either of them is behind NAT. The stream to the managers stays outside, so that keys arrive
//! without a tunnel. The kernel refuses connections in that namespace while netd is down, so a dead daemon still
//! differs from a dead host.
//!
//! The node behind NAT begins each session, and keeps it alive. Its peers learn its address from its packets. Two nodes
//! behind NAT try each other's private addresses, in case they share a network.
//!
//! # Unreached pairs
//!
//! The reconciler's pings through WireGuard become `Facts.unreached`, which balancing and names follow. Routes stay,
//! because the two nodes do not change their verdicts at the same moment.
//!
//! Gossip's datagrams for an unreached peer pass a random member with open ports. SWIM's own indirect probes would
//! mostly choose helpers behind other NATs. No ping can confirm a death behind another NAT, so such a node shows as
//! `unknown` there until the log marks it down.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use model::{
    Intent, NodeId,
    problem::{Cause, Problem},
};

/// Whether either node is behind NAT, so that their gossip and their streams must run inside the tunnel.
pub fn is_either_behind_nat(intent: &Intent, a: NodeId, b: NodeId) -> bool {
    intent.fields.is_behind_nat(a) || intent.fields.is_behind_nat(b)
}

/// Whether both nodes are behind NAT. They then reach each other only if they share a private network.
pub fn are_both_behind_nat(intent: &Intent, a: NodeId, b: NodeId) -> bool {
    intent.fields.is_behind_nat(a) && intent.fields.is_behind_nat(b)
}

/// Returns the placeholder address of a node: its id in 0.0.0.0/8, to which no packet is ever sent.
pub fn placeholder_address(node: NodeId) -> IpAddr {
    Ipv4Addr::from(node.0 as u32 & 0x00ff_ffff).into()
}

/// Returns the placeholder that tells the sender to reach the gossip port of `node` through the tunnel.
pub fn tunnel_address(node: NodeId) -> SocketAddr {
    SocketAddr::new(placeholder_address(node), 0)
}

/// The inverse of [`tunnel_address`].
pub fn tunnel_peer(address: SocketAddr) -> Option<NodeId> {
    let IpAddr::V4(ip) = address.ip() else { return None };
    let node = NodeId(u32::from(ip).into());
    (tunnel_address(node) == address).then_some(node)
}

/// Where `me` reaches the gossip of `node`.
pub fn gossip_address(intent: &Intent, me: NodeId, node: NodeId, advertised: SocketAddr) -> SocketAddr {
    if is_either_behind_nat(intent, me, node) {
        tunnel_address(node)
    } else {
        advertised
    }
}

/// The problem of two nodes behind NAT whose probes are lost.
pub fn describe_unreachable_pair(from: &str, to: &str) -> Problem {
    Problem::new(
        format!("{from} does not reach {to}, and uses none of its tasks: both are behind NAT"),
        "run the tasks that both need on a node with open ports",
    )
    .caused_by(Cause::Nat)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_of_a_host_leads_into_the_tunnel() {
        assert_eq!(tunnel_peer(tunnel_address(NodeId(70_000))), Some(NodeId(70_000)));
        for address in ["10.0.0.2:0", "0.0.0.2:7946", "[::2]:0"] {
            assert_eq!(tunnel_peer(address.parse().unwrap()), None);
        }
    }
}

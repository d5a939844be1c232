//! The configuration of the WireGuard device, and the steps that change it.
//!
//! A step touches one peer, so that the sessions with the others last.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
};

use ipnet::IpNet;
use model::encryption::WireguardKey;

/// UDP and TCP port of gossip inside the tunnel. It lies below every value of `data-path-port`.
pub const GOSSIP_PORT: u16 = 946;

/// The configuration that the device should have. Peers are identified by their public key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WantedWireguard {
    /// All zeros if the device has no key.
    pub private_key: WireguardKey,
    pub port: u16,
    pub peers: BTreeMap<WireguardKey, WantedPeer>,
}

/// The configuration for one other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedPeer {
    /// Its address inside the tunnel, which is the only source address that it may use.
    pub address: Ipv4Addr,
    /// Where to send its packets. With `None`, WireGuard learns that from the peer's packets.
    pub endpoint: Option<SocketAddr>,
    /// Whether the peer responds. If so, an endpoint that WireGuard has learned is not overwritten.
    pub answers: bool,
    /// Seconds between the packets that keep a NAT's mapping open; 0: none.
    pub keepalive: u16,
}

/// The device's configuration as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedWireguard {
    pub private_key: WireguardKey,
    pub port: u16,
    pub peers: BTreeMap<WireguardKey, ObservedPeer>,
}

/// A peer as the kernel reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedPeer {
    pub allowed: Vec<IpNet>,
    pub endpoint: Option<SocketAddr>,
    /// In seconds since 1970; 0: never.
    pub last_handshake: u64,
    pub keepalive: u16,
}

/// One change to the device, which the `kernel` crate executes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireguardStep {
    RemovePeer(WireguardKey),
    SetPrivateKey(WireguardKey),
    SetPort(u16),
    /// Creates the peer if needed, and makes this its only allowed address.
    SetAddress(WireguardKey, Ipv4Addr),
    SetEndpoint(WireguardKey, SocketAddr),
    SetKeepalive(WireguardKey, u16),
}

/// Returns the steps that turn `observed` into `wanted`.
///
/// Removals of peers come first, so that no failure of another step delays a revocation.
pub fn plan(wanted: &WantedWireguard, observed: &ObservedWireguard) -> Vec<WireguardStep> {
    let revoked = observed.peers.keys().filter(|key| !wanted.peers.contains_key(key));
    let mut steps: Vec<_> = revoked.copied().map(WireguardStep::RemovePeer).collect();

    if observed.private_key != wanted.private_key {
        steps.push(WireguardStep::SetPrivateKey(wanted.private_key));
    }
    if observed.port != wanted.port {
        steps.push(WireguardStep::SetPort(wanted.port));
    }

    for (key, peer) in &wanted.peers {
        let current = observed.peers.get(key);
        if current.is_none_or(|current| current.allowed != [IpNet::V4(peer.address.into())]) {
            steps.push(WireguardStep::SetAddress(*key, peer.address));
        }

        let current_endpoint = current.and_then(|current| current.endpoint);
        let is_stale = current_endpoint != peer.endpoint && !peer.answers;
        if let Some(endpoint) = peer.endpoint
            && (current_endpoint.is_none() || is_stale)
        {
            steps.push(WireguardStep::SetEndpoint(*key, endpoint));
        }

        if current.map_or(0, |current| current.keepalive) != peer.keepalive {
            steps.push(WireguardStep::SetKeepalive(*key, peer.keepalive));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::{WireguardStep::*, *};

    #[test]
    fn only_what_differs_is_written() {
        let key = WireguardKey([1; 32]);
        let address = Ipv4Addr::new(10, 0, 0, 2);
        let endpoint = "198.18.0.2:7947".parse().unwrap();
        for (allowed, current, answers, steps) in [
            ("10.0.0.2/32", "198.18.0.2:7947", false, vec![]),
            ("10.0.0.0/8", "198.18.0.2:7947", true, vec![SetAddress(key, address)]),
            ("10.0.0.2/32", "198.18.0.9:1", true, vec![]),
            ("10.0.0.2/32", "198.18.0.9:1", false, vec![SetEndpoint(key, endpoint)]),
            ("10.0.0.2/32", "none", true, vec![SetEndpoint(key, endpoint)]),
        ] {
            let mut observed = ObservedWireguard::default();
            let seen = observed.peers.entry(key).or_default();
            seen.allowed.push(allowed.parse().unwrap());
            seen.endpoint = current.parse().ok();
            let mut wanted = WantedWireguard::default();
            assert_eq!(plan(&wanted, &observed), [RemovePeer(key)]);
            wanted.peers.insert(
                key,
                WantedPeer {
                    address,
                    endpoint: Some(endpoint),
                    answers,
                    keepalive: 0,
                },
            );
            assert_eq!(plan(&wanted, &observed), steps, "{allowed} at {current}");
        }
    }
}

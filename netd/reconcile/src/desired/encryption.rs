//! Derives WireGuard's peers and the MTU of the encrypted tunnel from the view.
//!
//! Public keys and NAT flags come from the intent, which the Raft log replicates. A node's current addresses come
//! from the row that it gossips.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use model::{Intent, NodeId, encryption::WireguardKey};
use netd_gossip::facts::{Facts, is_forwarding, node_row};

/// In bytes, over either family: IPv6 40, UDP 8, header and tag 32.
const WIREGUARD_OVERHEAD: u32 = 80;
/// Inside WireGuard, VXLAN always runs over IPv4.
const VXLAN_OVERHEAD: u32 = 50;
const IPV4_MIN_MTU: u32 = 576;
const IPV6_MIN_MTU: u32 = 1280;
/// In seconds. Many NATs forget an idle UDP flow after 30.
const KEEPALIVE_SECS: u16 = 25;

/// WireGuard's settings for one other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer {
    pub key: WireguardKey,
    /// `None` if the address is unknown, or the peer must make the first contact from behind NAT.
    pub endpoint: Option<SocketAddr>,
    /// In seconds; 0 turns keepalives off.
    pub keepalive: u16,
}

/// The other members whose keys are in the log.
pub(crate) fn peers(intent: &Intent, facts: &Facts, me: NodeId) -> BTreeMap<NodeId, Peer> {
    let own = intent.fields.node(me);
    // Until this node's key is in the log, peers would ignore its handshake, and WireGuard retries only after 5 s.
    if own.behind_nat && own.wireguard.is_none() {
        return BTreeMap::new();
    }

    let peer = |id: &NodeId| {
        let fields = intent.fields.nodes.get(id)?;
        let address = match (own.behind_nat, fields.behind_nat) {
            (false, true) => None,
            (true, false) => public_address(intent, facts, *id),
            // Two nodes behind NAT may share a private network.
            _ => node_row(facts, *id).map(|row| row.datapath_addr),
        };
        let crosses_nat = own.behind_nat && !fields.behind_nat && address.is_some();
        let peer = Peer {
            key: fields.wireguard?.public_key,
            endpoint: address.map(|ip| SocketAddr::new(ip, intent.fields.encryption_port())),
            keepalive: if crosses_nat { KEEPALIVE_SECS } else { 0 },
        };
        Some((*id, peer))
    };
    intent.nodes.keys().filter(|id| **id != me).filter_map(peer).collect()
}

/// The address at which a node behind NAT reaches `node`. It is the advertised one, since a separate data-path
/// address is usually private.
///
/// Behind NAT, rows arrive through the tunnel. So the log must tell where a manager is at first, and after it has
/// moved.
fn public_address(intent: &Intent, facts: &Facts, node: NodeId) -> Option<IpAddr> {
    let in_row = node_row(facts, node).map(|row| row.gossip.ip());
    let rpc = intent.nodes.get(&node)?.rpc.as_ref();
    let in_log = rpc.and_then(|rpc| rpc.parse().ok()).map(|at: SocketAddr| at.ip());
    if is_forwarding(facts, node) {
        in_row.or(in_log)
    } else {
        in_log.or(in_row)
    }
}

/// The MTU inside the encrypted tunnel, which follows from the smallest underlay MTU of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TunnelMtu {
    /// The MTU of the tasks' interfaces.
    pub of_tasks: u16,
    /// Full packets exceed the smallest underlay.
    pub fragmented: bool,
}

impl TunnelMtu {
    pub(crate) fn new(intent: &Intent, own_underlay: u32) -> TunnelMtu {
        let registered = intent.fields.nodes.values().filter_map(|fields| fields.wireguard);
        let smallest = registered
            .map(|registration| registration.underlay_mtu)
            .fold(own_underlay, u32::min)
            .min(u16::MAX.into());
        let available = smallest.saturating_sub(WIREGUARD_OVERHEAD + VXLAN_OVERHEAD);

        // Below its minimum the kernel would take the tasks' IPv6 addresses away.
        let has_ipv6 = intent.networks.values().any(|network| network.subnet6.is_some());
        let minimum = if has_ipv6 { IPV6_MIN_MTU } else { IPV4_MIN_MTU };
        TunnelMtu {
            of_tasks: available.max(minimum) as u16,
            fragmented: available < minimum,
        }
    }

    /// The MTU of the WireGuard device.
    pub(crate) fn of_device(self) -> u32 {
        u32::from(self.of_tasks) + VXLAN_OVERHEAD
    }
}

#[cfg(test)]
mod tests {
    use model::encryption::Registration;

    use super::*;

    #[test]
    fn tasks_fit_the_smallest_underlay_but_keep_ipv6() {
        for (own, underlay_mtu, ipv6, of_tasks, fragmented) in [
            (1500, 9000, true, 1370, false),
            (9000, 1450, true, 1320, false),
            (1500, 1400, true, 1280, true),
            (1500, 1400, false, 1270, false),
            (1500, 0, false, 576, true),
            (65_536, u32::MAX, false, 65_405, false),
        ] {
            let mut intent = cluster::testing::example_intent();
            if !ipv6 {
                intent.networks.clear();
            }
            intent.fields.nodes.or_default(NodeId(2)).wireguard = Some(Registration {
                public_key: WireguardKey::default(),
                generation: 0,
                underlay_mtu,
            });
            assert_eq!(TunnelMtu::new(&intent, own), TunnelMtu { of_tasks, fragmented });
        }
    }
}

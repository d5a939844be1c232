//! Decides where packets to and from gateways go. The programs of both data paths run this code.
//!
//! A *gateway* is an endpoint that forwards between its network and addresses outside the cluster. A task names its
//! next hop by the frame's destination MAC, as on an Ethernet. See `overlay/src/gateway_rows.rs`.
//!
//! One trie, `gateways`, holds four tables, and three more of [`crate::egress`]. Each has a constructor of
//! [`GatewayKey`].

use crate::{Addr, Flow, Mac, nat64};

/// The most entries of the trie. It takes memory only for those that exist.
pub const MAX_ENTRIES: usize = 1 << 20;
/// Entries of `gateway_clients`, which holds the gateway's ifindex for each flow that it forwards to a VIP.
pub const MAX_CLIENTS: usize = 16_384;

// The first two bytes of MACs. The other four are an address or a node's id.
const NEXT_HOP_V4: u16 = 0x026e_u16.to_be();
const NEXT_HOP_V6: u16 = 0x0a6e_u16.to_be();
const TO_GATEWAY: u16 = 0x126e_u16.to_be();
const FROM_GATEWAY: u16 = 0x166e_u16.to_be();

/// The MAC to which an address of an overlay resolves. For IPv4 it is the real MAC of the address's endpoint.
///
/// It depends on the address alone, so a task's cached neighbour is never out of date.
#[inline(always)]
pub const fn next_hop_mac(address: &Addr) -> Mac {
    let [a, b, c, d] = address.w[3].to_ne_bytes();
    let prefix = if address.is_v4() { NEXT_HOP_V4 } else { NEXT_HOP_V6 };
    [prefix, u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])]
}

/// Whether a task has sent its frame to an address of an overlay, instead of to its node.
#[inline(always)]
pub const fn is_next_hop_mac(mac: &Mac) -> bool {
    mac[0] == NEXT_HOP_V4 || mac[0] == NEXT_HOP_V6
}

/// The destination, inside the tunnel, of frames that the gateway with this MAC shall forward.
pub const fn to_gateway_mac(gateway: Mac) -> Mac {
    [TO_GATEWAY, gateway[1], gateway[2]]
}

/// The destination, inside the tunnel, of frames that a gateway has forwarded to a task of the node with this MAC.
/// The frames between a task and the node with its [egress address](crate::egress) have it too, in both directions.
pub const fn from_gateway_mac(node: Mac) -> Mac {
    [FROM_GATEWAY, node[1], node[2]]
}

/// Whether `mac` comes from [`from_gateway_mac`].
#[inline(always)]
pub const fn is_from_gateway_mac(mac: &Mac) -> bool {
    mac[0] == FROM_GATEWAY
}

/// Whether `mac` comes from [`to_gateway_mac`] or [`from_gateway_mac`].
#[inline(always)]
pub const fn is_tunnel_mac(mac: &Mac) -> bool {
    mac[0] == TO_GATEWAY || mac[0] == FROM_GATEWAY
}

/// The low 24 bits of a node's id, with which its MAC ends.
#[inline(always)]
pub const fn node_of_mac(mac: &Mac) -> u32 {
    ((u16::from_be(mac[1]) & 0xff) as u32) << 16 | u16::from_be(mac[2]) as u32
}

/// Key of the trie `gateways`. The first word of `data` holds the table and the network.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GatewayKey {
    pub prefix_len: u32,
    pub data: [u32; 5],
}

impl GatewayKey {
    /// Who has the addresses of this prefix. Subnets never overlap, so the key has no network.
    #[inline(always)]
    pub const fn prefix(address: &Addr, bits: u32) -> Self {
        GatewayKey {
            prefix_len: u32::BITS + bits,
            data: [0, address.w[0], address.w[1], address.w[2], address.w[3]],
        }
    }

    /// The gateway that gets the frames to `mac`.
    #[inline(always)]
    pub const fn next_hop(vni: u32, mac: &Mac) -> Self {
        Self::exact(1, vni, mac[0] as u32, (mac[1] as u32) << 16 | mac[2] as u32)
    }

    /// The local gateway behind a veth.
    #[inline(always)]
    pub const fn device(vni: u32, ifindex: u32) -> Self {
        Self::exact(2, vni, ifindex, 0)
    }

    /// Present if that other node runs a gateway of the network.
    #[inline(always)]
    pub const fn node(vni: u32, node: u32) -> Self {
        Self::exact(3, vni, node, 0)
    }

    pub(crate) const fn table(&self) -> u32 {
        self.data[0] >> 24
    }

    #[inline(always)]
    pub(crate) const fn by_address(table: u32, address: &Addr) -> Self {
        GatewayKey {
            prefix_len: u32::BITS + u128::BITS,
            data: [table << 24, address.w[0], address.w[1], address.w[2], address.w[3]],
        }
    }

    #[inline(always)]
    pub(crate) const fn exact(table: u32, vni: u32, first: u32, second: u32) -> Self {
        GatewayKey {
            prefix_len: u32::BITS + u128::BITS,
            data: [table << 24 | vni, first, second, 0, 0],
        }
    }
}

/// Value of the trie `gateways`: where a packet goes.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Place {
    /// One of [`kind`].
    pub kind: u32,
    /// 0 for the address of a node.
    pub vni: u32,
    /// The veth of a local endpoint. With IPVS also the tunnel to a node, and for a subnet the sandbox's `nvup`.
    pub ifindex: u32,
    /// The other node, as the maps of the eBPF data path name it.
    pub vtep: u32,
    pub destination_mac: Mac,
    pub source_mac: Mac,
}

/// The values of [`Place::kind`].
pub mod kind {
    /// An endpoint of this node.
    pub const LOCAL: u32 = 1;
    /// Endpoints of another node.
    pub const REMOTE: u32 = 2;
    /// The rest of a subnet: VIPs and unused addresses.
    pub const SUBNET: u32 = 3;
    /// An address of a node.
    pub const HOST: u32 = 4;
    /// An address that only a confined worker names as its own.
    pub const UNPROVEN_HOST: u32 = 5;
    /// This node's host, which has the packet's [egress address](crate::egress).
    pub const EXIT: u32 = 6;
    /// A cloud's IPv6 metadata address, while it is closed. No gateway and no way out carries its packets.
    pub const METADATA: u32 = 7;
}

/// The headers on which the decisions depend.
pub struct Frame<'a> {
    pub vni: u32,
    /// An IPv6 header may hold IPv4-mapped addresses, so they do not tell the family.
    pub is_ipv6: bool,
    pub source: &'a Addr,
    pub destination: &'a Addr,
    pub destination_mac: Mac,
}

/// Whether a router may forward packets with this address. That excludes the addresses that stand for nodes.
#[inline(always)]
pub(crate) fn is_routable(address: &Addr, is_ipv6: bool) -> bool {
    if is_ipv6 {
        // ::/16 has the loopback and the mapped addresses. Link-local and multicast addresses lie from fe80:: on.
        let first = u32::from_be(address.w[0]) >> 16;
        // The translator's addresses stand for every IPv4 address, those of tasks included.
        let high_half = u64::from(u32::from_be(address.w[0])) << 32 | u64::from(u32::from_be(address.w[1]));
        let is_translated = high_half == const { (nat64::PREFIX.to_bits() >> 64) as u64 };
        return first != 0 && first != 0x100 && first < 0xfe80 && !is_translated;
    }

    let address = u32::from_be(address.w[3]);
    let is_link_local = address >> 16 == 0xa9fe;
    // 192.0.0.0/24 (RFC 6890).
    let is_protocol_assignment = address >> 8 == 0x00c0_0000;
    !matches!(address >> 24, 0 | 127 | 224..) && !is_link_local && !is_protocol_assignment
}

/// The trie `gateways`, and the decisions that follow from it. Where one returns `None`, the packet is dropped.
pub trait GatewayTable {
    /// Returns the entry with the longest prefix that matches `key`.
    fn find(&self, key: &GatewayKey) -> Option<&Place>;

    /// Returns who has `address`, if it belongs to the cluster.
    #[inline(always)]
    fn owner(&self, address: &Addr) -> Option<&Place> {
        self.find(&GatewayKey::prefix(address, u128::BITS))
    }

    /// Whether `address` lies outside the cluster, so that a gateway may send from it.
    #[inline(always)]
    fn is_external(&self, address: &Addr, is_ipv6: bool) -> bool {
        is_routable(address, is_ipv6) && self.owner(address).is_none()
    }

    /// Whether another node may send from `source` on behalf of a gateway.
    #[inline(always)]
    fn admits_external(&self, vni: u32, node: u32, source: &Addr, is_ipv6: bool) -> bool {
        self.find(&GatewayKey::node(vni, node)).is_some() && self.is_external(source, is_ipv6)
    }

    /// Finds the gateway that the frame names as its next hop. The caller has checked the source.
    #[inline(always)]
    fn route_to_gateway(&self, frame: &Frame<'_>) -> Option<&Place> {
        if !is_routable(frame.destination, frame.is_ipv6) {
            return None;
        }
        if self
            .owner(frame.destination)
            .is_some_and(|owner| owner.kind == kind::METADATA)
        {
            return None;
        }
        self.find(&GatewayKey::next_hop(frame.vni, &frame.destination_mac))
    }

    /// Routes a packet with a source that is not its sender's, from the endpoint behind the veth `ifindex`.
    ///
    /// It may go to the endpoint's network or to another gateway, but never out through the node.
    #[inline(always)]
    fn route_from_gateway(&self, frame: &Frame<'_>, ifindex: u32) -> Option<&Place> {
        self.find(&GatewayKey::device(frame.vni, ifindex))?;
        if !self.is_external(frame.source, frame.is_ipv6) || !is_routable(frame.destination, frame.is_ipv6) {
            return None;
        }

        match self.owner(frame.destination) {
            Some(owner) if owner.kind == kind::METADATA => None,
            Some(owner) if owner.vni == frame.vni => Some(owner),
            _ => self.find(&GatewayKey::next_hop(frame.vni, &frame.destination_mac)),
        }
    }

    /// Finds the local recipient of a frame that node `sender` has addressed to a MAC of [`is_tunnel_mac`].
    ///
    /// It checks the source again, since nodes do not trust each other.
    #[inline(always)]
    fn route_from_tunnel(&self, frame: &Frame<'_>, sender: u32) -> Option<&Place> {
        let is_for_gateway = frame.destination_mac[0] == TO_GATEWAY;
        let is_admitted = match self.owner(frame.source) {
            Some(owner) => {
                let is_senders = owner.kind == kind::REMOTE && node_of_mac(&owner.destination_mac) == sender;
                is_for_gateway && is_senders && owner.vni == frame.vni
            }
            None => self.find(&GatewayKey::node(frame.vni, sender)).is_some(),
        };
        if !is_admitted || !is_routable(frame.source, frame.is_ipv6) {
            return None;
        }

        let recipient = if is_for_gateway {
            self.route_to_gateway(frame)?
        } else {
            self.owner(frame.destination)?
        };
        (recipient.kind == kind::LOCAL && recipient.vni == frame.vni).then_some(recipient)
    }
}

/// The key in `gateway_clients` for all packets of a client. It serves those without ports, such as later fragments.
#[inline(always)]
pub fn client_key(vni: u32, client: &Addr) -> Flow {
    Flow {
        saddr: *client,
        net_proto: crate::net_proto(vni, 0),
        ..Flow::default()
    }
}

const _: () = assert!(size_of::<GatewayKey>() == 24 && size_of::<Place>() == 28);

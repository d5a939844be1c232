//! Layouts and numbers for multicast and broadcast, which both data paths share (`overlay/src/multicast/mod.rs`).
//!
//! A *group* is a multicast or broadcast address. A *receiver* gets one copy of each packet to a group in its
//! network. It is either an endpoint of this node, or another node that has an endpoint in that network.
//! Addresses are in network byte order, and IPv4 addresses are IPv4-mapped.

use crate::{Addr, Mac, V4_MAPPED};

pub const MAX_NETWORKS: usize = 8_192;
/// Entries of `group_senders`, and of `group_receivers`. The eBPF data path starts with fewer.
pub const MAX_MEMBERS: usize = 65_536;
pub const MAX_OWNERS: usize = 262_144;
/// The copies that one node makes of a packet at most. The verifier needs a bound, and follows each round.
pub const MAX_COPIES: u32 = 1_000;

/// How many packets an endpoint may send to groups in a second. It may send as many in one burst.
pub const PACKETS_PER_SECOND: u32 = 1_000;
/// How many copies its node makes of them in a second. This lowers the rate in a network with many receivers.
pub const COPIES_PER_SECOND: u32 = 20_000;
/// How many copies a node makes in a second of what one other node sends into one network.
pub const COPIES_PER_SECOND_FOR_NODE: u32 = 50_000;

/// Cells of the array `group_counters`.
pub mod counter {
    pub const SENT: u32 = 0;
    pub const RECEIVED: u32 = 1;
    pub const RATE_LIMITED: u32 = 2;
    pub const COPY_FAILED: u32 = 3;
    pub const NODE_RATE_LIMITED: u32 = 4;

    /// The name of each cell, as `netctl status` prints it.
    pub const NAMES: [&str; 5] = [
        "multicast_from_tasks",
        "multicast_from_nodes",
        "drop_multicast_rate_limit",
        "drop_multicast_copy_failed",
        "drop_multicast_node_limit",
    ];
}

/// Values of [`ReceiverKey::kind`].
pub mod kind {
    /// No receiver: the end of a list.
    pub const NONE: u32 = 0;
    /// An endpoint of this node. Its id is its IPv4 address, in the host's order.
    pub const ENDPOINT: u32 = 1;
    /// Another node. Its id is the low half of the node's id.
    pub const NODE: u32 = 2;
    /// All receivers of the network, as the owner of a subnet's broadcast address.
    pub const EVERYONE: u32 = 3;
}

/// Values of [`Receiver::tunnel_key`].
pub mod tunnel_key {
    /// The device needs no key: it is a veth, or finds the node by its MAC.
    pub const NONE: u16 = 0;
    pub const IPV4: u16 = 4;
    pub const IPV6: u16 = 6;
}

/// Key of the maps `group_receivers` and `group_senders`, and value of the trie `group_owners`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ReceiverKey {
    pub vni: u32,
    pub kind: u32,
    pub id: u32,
}

/// Value of `group_receivers`: how to address one copy.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Receiver {
    /// The network's receiver with the next lower key. netd writes entries in ascending order, so a list never leads
    /// to an entry that is yet to come.
    pub next: ReceiverKey,
    /// The ifindex of the endpoint's veth, or of the VXLAN device.
    pub device: u32,
    pub mac: Mac,
    pub tunnel_key: u16,
    /// The outer addresses, as `bpf_tunnel_key` has them: IPv4 is the first word, in the host's order.
    pub remote: Addr,
    pub local: Addr,
}

/// Value of `group_networks`, by VNI.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupNetwork {
    /// The head of the list of receivers. The nodes come first.
    pub first: ReceiverKey,
    /// The place in that list at which the endpoints begin.
    pub first_endpoint: ReceiverKey,
    /// The time that one packet takes from its sender's allowance.
    pub packet_cost_ns: u32,
    /// The same for a packet from another node.
    pub node_packet_cost_ns: u32,
    /// The ifindex of the VXLAN device that sends.
    pub tunnel: u32,
    pub node_mac: Mac,
    pub has_ipv6: u16,
}

/// Value of `group_senders`, for a local endpoint or another node. netd creates it, and the programs update it.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sender {
    /// The time since boot until which the sender has spent its allowance.
    pub spent_until_ns: u64,
    /// Its packets beyond the limit.
    pub dropped: u64,
}

const LINK_LOCAL_PREFIX: u32 = 0xfe80_0000_u32.to_be();
/// The smallest subnet is a /29, so every broadcast address has these bits.
const BROADCAST_BITS: u32 = 7_u32.to_be();

#[inline(always)]
pub const fn is_ipv4(address: &[u32; 4]) -> bool {
    address[0] | address[1] | (address[2] ^ V4_MAPPED) == 0
}

/// Whether the address is a group in every network: a multicast address, or 255.255.255.255.
#[inline(always)]
pub const fn is_group(address: &[u32; 4]) -> bool {
    if is_ipv4(address) {
        u32::from_be(address[3]) >> 28 == 0xe || address[3] == u32::MAX
    } else {
        u32::from_be(address[0]) >> 24 == 0xff
    }
}

/// Whether the address is a group, or could be a subnet's broadcast address. It spares most packets a lookup.
#[inline(always)]
pub const fn may_be_group(address: &[u32; 4]) -> bool {
    if address[0] == 0 {
        u32::from_be(address[3]) >> 28 == 0xe || address[3] & BROADCAST_BITS == BROADCAST_BITS
    } else {
        u32::from_be(address[0]) >> 24 == 0xff
    }
}

#[inline(always)]
pub const fn is_link_local(address: &[u32; 4]) -> bool {
    address[0] == LINK_LOCAL_PREFIX
}

/// Whether the address has the form of an endpoint's link-local one. See [`resolve_link_local`].
#[inline(always)]
pub const fn is_endpoint_link_local(address: &[u32; 4]) -> bool {
    is_link_local(address)
        && address[1] == 0
        && u32::from_be(address[2]) & 0xffff_00ff == 0x006e_00ff
        && u32::from_be(address[3]) >> 24 == 0xfe
}

/// Whether DHCP's servers or clients listen on this UDP port (RFC 2131 4.1, RFC 8415 7.2). Nothing is carried to it.
#[inline(always)]
pub const fn is_dhcp_port(port: u16) -> bool {
    matches!(port, 67 | 68 | 546 | 547)
}

/// Converts an endpoint's link-local address to its IPv4 address, and returns any other address unchanged.
///
/// The endpoint A.B.C.D has the MAC 02:6e:A:B:C:D, and so the address fe80::6e:Aff:feB:CD (RFC 4291, appendix A).
#[inline(always)]
pub const fn resolve_link_local(address: &[u32; 4]) -> [u32; 4] {
    let high = u32::from_be(address[2]);
    let low = u32::from_be(address[3]);
    if is_endpoint_link_local(address) {
        Addr::v4_word(((high & 0xff00) << 16 | low & 0x00ff_ffff).to_be()).w
    } else {
        *address
    }
}

const _: () = assert!(size_of::<ReceiverKey>() == 12 && size_of::<Receiver>() == 56);
const _: () = assert!(size_of::<GroupNetwork>() == 44 && size_of::<Sender>() == 16);

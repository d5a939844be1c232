//! Computes *identities*: the 64-bit numbers by which the kernel's policy program knows services, networks and rules.
//!
//! They are hashes of names, so a restarted netd finds its own numbers in the maps. Each is even, because the program
//! sets the lowest bit to mean a service's virtual address.

use std::{
    fmt::Display,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ebpf_abi::Addr;
use model::{Intent, Name};

/// Set in each hash. So none equals a constant of `ebpf_abi::policy`, or the identity of an address.
const HASHED: u64 = 1 << 63;
/// Shifts an IPv4 address past the small constants of `ebpf_abi::policy`.
const ADDRESS_SHIFT: u32 = 8;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

/// The identity of a name or a rule. It uses FNV-1a, which never changes, unlike the standard library's hashes.
pub fn of(text: impl Display) -> u64 {
    let hash = text.to_string().bytes().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    });
    HASHED | hash << 1
}

/// The identity of a network, which differs from that of a service with the same name.
pub fn of_network(name: &Name) -> u64 {
    of(format_args!("network:{name}"))
}

/// The identity of an endpoint: that of its service, or else its IPv4 address, also for its IPv6 traffic.
pub fn of_endpoint(service: Option<&Name>, address: Ipv4Addr) -> u64 {
    match service {
        Some(service) => of(service),
        None => u64::from(address.to_bits()) << ADDRESS_SHIFT,
    }
}

/// The address in the identity of an endpoint without a service. Returns `None` for a hash.
pub(crate) fn address_in(identity: u64) -> Option<Ipv4Addr> {
    u32::try_from(identity >> ADDRESS_SHIFT).ok().map(Ipv4Addr::from_bits)
}

/// Converts an address to the layout of the maps.
pub fn encode_address(address: IpAddr) -> Addr {
    match address {
        IpAddr::V4(address) => Addr::v4(address.octets()),
        IpAddr::V6(address) => Addr::v6(address.octets()),
    }
}

/// The addresses that count as `nodes` in rules: those that the managers know of each node, and the cluster's own.
pub fn node_addresses(intent: &Intent) -> impl Iterator<Item = IpAddr> {
    let own = intent.nodes.iter().flat_map(|(id, node)| {
        let rpc = node.rpc.as_ref().and_then(|text| text.parse::<SocketAddr>().ok());
        [
            node.machine.address.filter(|_| !has_unconfirmed_address(intent, *id)),
            rpc.map(|socket| socket.ip()),
        ]
    });
    own.flatten().chain(intent.fields.cluster.addresses.keys().copied())
}

/// Whether `node` is confined, and reports another address than the one from which it connects to the leader. A
/// stolen worker could open any address to the rules for `nodes` in that way.
pub fn has_unconfirmed_address(intent: &Intent, node: model::NodeId) -> bool {
    intent.is_confined(node) && intent.fields.node(node).connects_from.is_some()
}

//! Builds the map keys by which the eBPF programs recognise a packet to a published port.
//!
//! A port answers on the node's single addresses, and on the prefixes of its `local` routes. Those prefixes, and
//! ranges of ports, are entries of the prefix trie `options`.

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::{
    Addr,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};

use super::options::PRESENT;
use crate::{
    desired::{DesiredMesh, MeshRange, is_publishable},
    family::Family,
};

/// The network in a key that applies to all clients.
pub(super) const ANY_NETWORK: u32 = 0;

/// Converts an address to the layout of the maps.
pub(crate) fn encode_address(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(address) => Addr::v4(address.octets()),
        IpAddr::V6(address) => Addr::v6(address.octets()),
    }
}

/// The addresses of one family on which a port answers, for the clients on the network `vni` or on [`ANY_NETWORK`].
///
/// `bound_to` restricts the port to some of the node's addresses.
pub(super) fn listen_addresses(
    wanted: &DesiredMesh,
    bound_to: Option<&BTreeSet<IpAddr>>,
    family: Family,
    vni: u32,
) -> Vec<Addr> {
    let mut addresses = Vec::new();
    for ip in bound_to.unwrap_or(&wanted.local) {
        // A client on a network is a task, which cannot reach the node's loopback.
        let is_reachable = vni == ANY_NETWORK || !ip.is_loopback();
        if Family::of(*ip) == family && is_reachable && is_publishable(ip) && is_local_address(wanted, ip) {
            addresses.push(encode_address(*ip));
        }
    }

    // One placeholder address stands for all `local` routes of a family.
    let has_local_route = wanted
        .local_prefixes
        .iter()
        .any(|prefix| Family::of(prefix.addr()) == family);
    if bound_to.is_none() && has_local_route {
        addresses.push(routed_address(family == Family::V6));
    }
    addresses
}

fn is_local_address(wanted: &DesiredMesh, ip: &IpAddr) -> bool {
    wanted.local.contains(ip) || wanted.local_prefixes.iter().any(|prefix| prefix.contains(ip))
}

/// The keys that cover a range at `address`. Each is a prefix of the port number, and so an aligned block of ports.
pub(super) fn port_blocks(address: Addr, range: &MeshRange) -> impl Iterator<Item = OptionKey> {
    PortBlock::covering(range.proto.number(), range.first, range.last)
        .map(move |block| OptionKey::port_block(&address, block))
}

/// The entries of `options` for the node's `local` routes.
pub(super) fn local_routes(wanted: &DesiredMesh) -> impl Iterator<Item = (OptionKey, u32)> {
    wanted.local_prefixes.iter().map(|prefix| {
        let host_bits = prefix.max_prefix_len() - prefix.prefix_len();
        let key = OptionKey::local_route(prefix.addr().is_ipv6(), encode_address(prefix.network()), host_bits);
        (key, PRESENT)
    })
}

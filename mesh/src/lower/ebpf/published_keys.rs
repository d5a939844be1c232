//! The keys by which the programs find a published port: its addresses, the blocks of a range, and `local` routes.

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::{
    Addr,
    options::OptionKey,
    port_ranges::{PortBlock, routed_address},
};

use crate::desired::{DesiredMesh, MeshRange, publishable};

/// The address of a key or target.
pub(super) fn addr(ip: IpAddr) -> Addr {
    match ip {
        IpAddr::V4(a) => Addr::v4(a.octets()),
        IpAddr::V6(a) => Addr::v6(a.octets()),
    }
}

/// The addresses of one family that a port answers on, for clients on network `vni`. Network 0 means any client.
pub(super) fn addresses(wanted: &DesiredMesh, on: Option<&BTreeSet<IpAddr>>, v6: bool, vni: u32) -> Vec<Addr> {
    let prefixes = || wanted.local_prefixes.iter();
    let is_local = |ip: &IpAddr| wanted.local.contains(ip) || prefixes().any(|prefix| prefix.contains(ip));
    // No task reaches the loopback.
    let fits = |ip: &IpAddr| ip.is_ipv6() == v6 && publishable(ip) && is_local(ip) && (vni == 0 || !ip.is_loopback());
    let single = on.unwrap_or(&wanted.local).iter().copied().filter(fits).map(addr);
    let is_routed = on.is_none() && prefixes().any(|prefix| prefix.addr().is_ipv6() == v6);
    single.chain(is_routed.then_some(routed_address(v6))).collect()
}

pub(super) fn blocks(address: Addr, range: &MeshRange) -> impl Iterator<Item = OptionKey> {
    PortBlock::covering(range.proto.number(), range.first, range.last)
        .map(move |block| OptionKey::port_block(&address, block))
}

pub(super) fn local_routes(wanted: &DesiredMesh) -> impl Iterator<Item = (OptionKey, u32)> {
    wanted.local_prefixes.iter().map(|prefix| {
        let host_bits = prefix.max_prefix_len() - prefix.prefix_len();
        (
            OptionKey::local_route(prefix.addr().is_ipv6(), addr(prefix.network()), host_bits),
            1,
        )
    })
}

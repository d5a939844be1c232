//! The numbers by which the kernel knows services, networks and rules.

use std::{
    fmt::Display,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ebpf_abi::Addr;
use model::{Intent, Name};

/// Set in each hash. So none equals a constant of `ebpf_abi::policy`, or the identity of an address.
const HASHED: u64 = 1 << 63;

/// An even number, from FNV-1a: fixed for ever, unlike the standard library's hashes.
pub fn of(text: impl Display) -> u64 {
    let hash = text.to_string().bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    HASHED | hash << 1
}

pub fn of_network(name: &Name) -> u64 {
    of(format_args!("network:{name}"))
}

/// An endpoint without a service is known by its IPv4 address, in both families.
pub fn of_endpoint(service: Option<&Name>, address: Ipv4Addr) -> u64 {
    service.map_or(u64::from(address.to_bits()) << 8, of)
}

/// The reverse of [`of_endpoint`] without a service.
pub(crate) fn address_in(identity: u64) -> Option<Ipv4Addr> {
    u32::try_from(identity >> 8).ok().map(Ipv4Addr::from_bits)
}

pub fn words(address: IpAddr) -> Addr {
    match address {
        IpAddr::V4(address) => Addr::v4(address.octets()),
        IpAddr::V6(address) => Addr::v6(address.octets()),
    }
}

/// Those that the log knows.
pub fn node_addresses(intent: &Intent) -> impl Iterator<Item = IpAddr> {
    let own = intent.nodes.values().flat_map(|node| {
        [
            node.machine.address,
            node.rpc
                .as_ref()
                .and_then(|at| at.parse::<SocketAddr>().ok())
                .map(|at| at.ip()),
        ]
    });
    own.flatten().chain(intent.fields.cluster.addresses.keys().copied())
}

//! The addresses and marks with which IPv6 clients reach tasks that have only IPv4 (`overlay/src/nat64.rs`).
//!
//! The IPv4 addresses are from the reserved range of RFC 1112 4, so they are neither public nor in a private range
//! that a program may trust. They stay clear of the start of 240.0.0.0/8, which stands for nodes without IPv4.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The /96 whose addresses stand for the IPv4 address in their last 32 bits. It is for local use (RFC 8215).
///
/// Its 16-bit words add up to zero in one's complement, so translation changes no checksum of TCP or UDP
/// (RFC 6052 4.1).
pub const PREFIX: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 1, 0x6e64, 0, 0x919a, 0, 0);
pub const PREFIX_LEN: u8 = 96;

/// The subnet in which tasks see translated clients.
pub const CLIENTS: Ipv4Addr = Ipv4Addr::new(240, 64, 0, 0);
pub const CLIENTS_LEN: u8 = 12;

/// The packet mark that proves to the eBPF data path that an IPv4 packet comes from the translator.
pub const MARK: u32 = 0x6400_0000;

/// A flag of [`SvcVal`](crate::SvcVal). An IPv4 entry with it admits only packets with [`MARK`]. An IPv6 entry leaves
/// the flows that it cannot serve to the host, which translates them.
pub const SVC_NAT64: u16 = 0x4000;

/// The IPv6 address that stands for `address`.
pub const fn embed(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.to_bits() | address.to_bits() as u128)
}

/// The IPv4 address for which `address` stands, if it is in [`PREFIX`].
pub fn extract(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(address) = address else { return None };
    let inner = Ipv4Addr::from_bits(address.to_bits() as u32);
    (embed(inner) == address).then_some(inner)
}

/// Whether `address` is a result of [`range_address`].
pub fn is_range_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if range_address(address.to_bits()) == address)
}

/// The address in 240.128.0.0/9 at which the eBPF data path takes the translated packets of a published port. `mark`
/// is the port's unique index, which has 23 bits.
pub const fn port_address(mark: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(0xf080_0000 | (mark & 0x7f_ffff))
}

/// Like [`port_address`], in 240.96.0.0/11, for the ranges of the service with this index.
pub const fn range_address(service: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(0xf060_0000 | (service & 0x1f_ffff))
}

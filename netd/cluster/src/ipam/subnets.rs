//! Validates the subnets that users give to networks, and picks free ones from the cluster's address pools.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Why a network cannot use a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// Prefix too short or too long.
    #[error("its prefix is not between /{min} and /{max}")]
    Prefix {
        /// Shortest allowed.
        min: u8,
        /// Longest allowed.
        max: u8,
    },
    /// Bits are set behind the prefix.
    #[error("it has host bits set: the subnet is {0}")]
    HostBits(IpNet),
    /// Not for workloads: loopback, link-local, multicast, unspecified, broadcast.
    #[error("{0} is reserved")]
    Reserved(IpNet),
}

/// Special-purpose IPv4 ranges (RFC 6890, RFC 5771).
const RESERVED4: [(Ipv4Addr, u8); 5] = [
    (Ipv4Addr::new(0, 0, 0, 0), 8),
    (Ipv4Addr::new(127, 0, 0, 0), 8),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(224, 0, 0, 0), 4),
    (Ipv4Addr::new(240, 0, 0, 0), 4),
];

/// Special-purpose IPv6 ranges (RFC 6890, RFC 4291): non-unicast, link-local, IPv4-mapped and NAT64.
const RESERVED6: [(Ipv6Addr, u8); 4] = [
    (Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 0), 8),
    (Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0), 32),
    (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10),
    (Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8),
];

/// Whether two subnets of one family share an address.
fn overlaps_v4(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}

fn overlaps_v6(a: Ipv6Net, b: Ipv6Net) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Checks the form of an IPv4 subnet: prefix `min..=max`, no host bits, not reserved.
pub fn check_v4(subnet: Ipv4Net, min: u8, max: u8) -> Result<(), SubnetError> {
    if !(min..=max).contains(&subnet.prefix_len()) {
        return Err(SubnetError::Prefix { min, max });
    }
    if subnet.trunc() != subnet {
        return Err(SubnetError::HostBits(subnet.trunc().into()));
    }

    for reserved in RESERVED4.map(|(address, prefix)| Ipv4Net::new_assert(address, prefix)) {
        if overlaps_v4(subnet, reserved) {
            return Err(SubnetError::Reserved(reserved.into()));
        }
    }
    Ok(())
}

/// Checks an IPv6 subnet like [`check_v4`].
pub fn check_v6(subnet: Ipv6Net, min: u8, max: u8) -> Result<(), SubnetError> {
    if !(min..=max).contains(&subnet.prefix_len()) {
        return Err(SubnetError::Prefix { min, max });
    }
    if subnet.trunc() != subnet {
        return Err(SubnetError::HostBits(subnet.trunc().into()));
    }

    for reserved in RESERVED6.map(|(address, prefix)| Ipv6Net::new_assert(address, prefix)) {
        if overlaps_v6(subnet, reserved) {
            return Err(SubnetError::Reserved(reserved.into()));
        }
    }
    Ok(())
}

/// Picks the next subnet of length `mask` that overlaps none of `taken`, searching round-robin from index `from`. A
/// pool smaller than that counts as one subnet.
///
/// Returns the subnet and the index at which the next search should start, or `None` if the pool is exhausted.
pub fn pick_v4(pool: Ipv4Net, mask: u8, from: u32, taken: &[Ipv4Net]) -> Option<(Ipv4Net, u32)> {
    let prefix = mask.clamp(pool.prefix_len(), 32);
    let subnet_count = 1u32.checked_shl(u32::from(prefix - pool.prefix_len()))?;

    let start = from % subnet_count;
    let (net, index) = find_free_v4(pool, prefix, start..subnet_count, taken)
        .or_else(|| find_free_v4(pool, prefix, 0..start, taken))?;
    Some((net, (index + 1) % subnet_count))
}

/// Returns the first of the pool's subnets in `indexes` that overlaps none of `taken`, and its index.
fn find_free_v4(pool: Ipv4Net, prefix: u8, indexes: Range<u32>, taken: &[Ipv4Net]) -> Option<(Ipv4Net, u32)> {
    let pool_start = u32::from(pool.network());
    let host_bits = 32 - u32::from(prefix);

    let mut index = indexes.start;
    while index < indexes.end {
        let base = pool_start.checked_add(index.checked_shl(host_bits)?)?;
        let net = Ipv4Net::new(base.into(), prefix).ok()?;
        let Some(obstacle) = taken.iter().find(|other| overlaps_v4(**other, net)) else {
            return Some((net, index));
        };

        // One route of a host can cover millions of small subnets, so continue behind it.
        let last_covered = (u32::from(obstacle.broadcast()) - pool_start) >> host_bits;
        index = last_covered.checked_add(1)?;
    }
    None
}

/// Picks the next free /64 of a ULA prefix, like [`pick_v4`]. It considers at most the 2^16 subnets of a /48.
pub fn pick_v6(ula: Ipv6Net, from: u32, taken: &[Ipv6Net]) -> Option<(Ipv6Net, u32)> {
    let bits = 64u8.checked_sub(ula.prefix_len())?.min(16);
    let subnet_count = 1u32 << bits;

    (0..subnet_count).find_map(|i| {
        let index = (from % subnet_count + i) % subnet_count;
        let base = u128::from(ula.network()) | (u128::from(index) << 64);
        let net = Ipv6Net::new(base.into(), 64).ok()?;
        let is_free = !taken.iter().any(|other| overlaps_v6(*other, net));
        is_free.then_some((net, (index + 1) % subnet_count))
    })
}

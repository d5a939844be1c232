//! Divides a network's subnets: the VIP range comes first, and the nodes' address blocks follow.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};

use super::Network;

/// Addresses in a block.
pub const BLOCK: u32 = 16;

impl Network {
    /// Number of addresses in the IPv4 subnet, 2^(32 - prefix). Host offsets are below this.
    pub fn size(&self) -> u32 {
        1u32.checked_shl(32 - u32::from(self.subnet.prefix_len()))
            .unwrap_or(u32::MAX)
    }
    /// Number of host offsets, from 0, reserved for VIPs: a sixteenth of the subnet, at least one block, a multiple of
    /// [`BLOCK`]. Offset 0, the subnet's own address, is never given out.
    pub fn vip_pool(&self) -> u32 {
        (self.size() / 16).max(BLOCK) / BLOCK * BLOCK
    }
    /// Numbers of the blocks that nodes can get.
    pub fn block_numbers(&self) -> std::ops::Range<u32> {
        self.vip_pool() / BLOCK..self.size() / BLOCK
    }
    pub fn v4(&self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.subnet.network()).wrapping_add(offset))
    }
    pub fn v6(&self, offset: u32) -> Option<Ipv6Addr> {
        self.subnet6
            .map(|n| Ipv6Addr::from(u128::from(n.network()) + u128::from(offset)))
    }
    /// `None` if the address is outside the subnet.
    pub fn offset(&self, a: Ipv4Addr) -> Option<u32> {
        self.subnet
            .contains(&a)
            .then(|| u32::from(a) - u32::from(self.subnet.network()))
    }
    pub fn block(&self, number: u32) -> (Ipv4Net, Option<Ipv6Net>) {
        let at = number.saturating_mul(BLOCK);
        let v4 = Ipv4Net::new_assert(self.v4(at), 28);
        (v4, self.v6(at).map(|a| Ipv6Net::new_assert(a, 124)))
    }
}

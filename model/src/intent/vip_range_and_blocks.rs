//! Divides a network's offsets: the VIP range comes first, and the nodes' address blocks follow.

use super::{
    Network,
    subnets::{BLOCK, subnet_size},
};

impl Network {
    /// Number of host offsets, from 0, reserved for VIPs: a sixteenth of the first subnet, at least one block, a multiple
    /// of [`BLOCK`]. Offset 0, the subnet's own address, is never given out.
    pub fn vip_pool(&self) -> u32 {
        (subnet_size(self.subnet) / 16).max(BLOCK) / BLOCK * BLOCK
    }
    /// Numbers of the blocks that nodes can get.
    pub fn block_numbers(&self) -> std::ops::Range<u32> {
        self.vip_pool() / BLOCK..self.size().div_ceil(BLOCK)
    }
}

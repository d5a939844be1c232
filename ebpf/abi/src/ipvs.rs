//! Layouts and numbers that the flow program of the IPVS data path shares with user space.
//!
//! Addresses and ports are in network byte order. IPv4 addresses are IPv4-mapped.

use crate::port_ranges::PortBlock;

/// Part of the names of the maps' pins. Raise it when a map's layout or size changes.
pub const ABI: u32 = 1;

pub const MAX_TARGETS: usize = 65_536;
/// Cells of `crc_factors`: one for each length of a packet, in words.
pub const CRC_FACTORS: usize = 16_384;

/// The class id of a filter, which tells the program where it runs.
pub mod role {
    /// First at the egress of a task's veth. Skips packets without [`super::mark::OUTSIDE`].
    pub const FROM_MEMBER: u32 = 1;
    /// Last at that egress, for packets from outside that entered through this node.
    pub const FROM_HERE: u32 = 2;
    /// At the ingress of a task's veth. Skips packets without [`super::mark::OWN_SOURCE`].
    pub const FROM_TASK: u32 = 3;
    /// At the ingress of the user's VPN device, in the host. Stamps every packet.
    pub const STAMP: u32 = 8;
    /// First at the ingress of a plain VXLAN device. Drops packets without that stamp.
    pub const ONLY_STAMPED: u32 = 9;
}

/// Marks of packets within a sandbox.
pub mod mark {
    /// The top byte gives the kind of mark.
    pub const KIND: u32 = 0xff00_0000;
    /// A task's packet that leaves the network with the task's own address as its source.
    pub const OWN_SOURCE: u32 = 0x6a00_0000;
    /// A packet that another member has brought in from outside. The low bits hold its node id.
    pub const OUTSIDE: u32 = 0x6d00_0000;
    /// A reply that returns through another member. The low bits hold its node id.
    pub const LEAD_BACK: u32 = 0x6f00_0000;
}

/// A port of a local task to which a published port leads.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct TargetKey {
    pub address: [u32; 4],
    pub port: u16,
    /// IP protocol number.
    pub protocol: u16,
}

impl TargetKey {
    /// Present once netd has written all targets. Until then the program admits every port, so that an upgrade from a
    /// release without this map loses no packet.
    pub const COMPLETE: TargetKey = TargetKey {
        address: [0; 4],
        port: 0,
        protocol: 0,
    };
}

/// Key of LPM trie `target_ranges`: ports of a local task to which a published range leads.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct TargetRangeKey {
    pub prefix_len: u32,
    pub data: [u32; 5],
}

impl TargetRangeKey {
    #[inline(always)]
    pub const fn new(address: &[u32; 4], block: PortBlock) -> Self {
        TargetRangeKey {
            prefix_len: 160 - block.free_bits,
            data: [address[0], address[1], address[2], address[3], block.word],
        }
    }
}

const _: () = assert!(size_of::<TargetKey>() == 20 && size_of::<TargetRangeKey>() == 24);

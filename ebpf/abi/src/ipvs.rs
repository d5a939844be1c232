//! Layouts and numbers that the flow program of the IPVS data path shares with user space.
//!
//! Addresses and ports are in network byte order. IPv4 addresses are IPv4-mapped.
//!
//! That program (`ebpf/prog/ipvs`) sends the replies of a flow from outside back through its *ingress node*,
//! the cluster member at which it entered. It runs in each network's *sandbox*, the namespace that routes
//! between the tunnel and the local tasks. The *shortcut* bypasses the sandbox's routing.

use crate::{Addr, Mac, port_ranges::PortBlock};

/// Part of the names of the maps' pins. Raise it when a map's layout changes, or the size of one that cannot grow.
pub const ABI: u32 = 1;

/// The most entries of `target_table`, and of `target_ranges`.
pub const MAX_TARGETS: usize = 65_536;
/// The most entries of `task_table`, and the cells of `members`.
pub const MAX_SHORTCUTS: usize = 16_384;
/// Cells of `crc_factors`: one for each length of a packet, in words.
pub const CRC_FACTORS: usize = 16_384;

/// The class id of a filter, which tells the program where it runs.
pub mod role {
    /// First at the egress of a task's veth. In packets without [`super::mark::OUTSIDE`], it only restores the
    /// task's port if that was moved.
    pub const FROM_MEMBER: u32 = 1;
    /// Last at that egress, for packets from outside that entered through this node.
    pub const FROM_HERE: u32 = 2;
    /// At the ingress of a task's veth. Skips packets without [`super::mark::OWN_SOURCE`].
    pub const FROM_TASK: u32 = 3;
    /// First at the ingress of a VXLAN device: the shortcut to a task.
    pub const FROM_TUNNEL: u32 = 4;
    /// At the ingress of the sandbox's veth to the host. Moves the client ports of flows that can collide.
    pub const FROM_HOST: u32 = 20;
    /// At the egress of that veth. Restores those ports.
    pub const TO_HOST: u32 = 21;
    /// At the ingress of the user's VPN device, in the host. Stamps every packet.
    pub const STAMP: u32 = 8;
    /// Like [`FROM_TUNNEL`] at a plain VXLAN device, but drops packets without that stamp.
    pub const ONLY_STAMPED: u32 = 9;
    /// At the ingress of a gateway's veth, for packets with [`super::mark::GATEWAY`].
    pub const FROM_GATEWAY: u32 = 0x20;
    /// At the ingress of the veth to the host, in a sandbox with a gateway.
    pub const GATEWAY_REQUESTS: u32 = 0x21;
    /// At the egress of that veth. Takes out the replies of VIPs that belong to a gateway.
    pub const GATEWAY_REPLIES: u32 = 0x22;
    /// In place of [`FROM_TASK`], for a task that reaches the outside only by its service's way out.
    pub const FROM_RESTRICTED_TASK: u32 = 0x23;
    /// At the ingress of the veth to the host, on a node that has the egress address of other nodes' tasks.
    pub const EGRESS_REPLIES: u32 = 0x24;
    /// The lowest value of [`from_veth`].
    pub const FROM_VETH: u32 = 0x8000;

    /// First at the ingress of a task's veth: the shortcut to the tunnel. Veths of two sandboxes may have one ifindex,
    /// so the role holds as much of the VNI as fits the 16 bits that a program sees.
    pub const fn from_veth(vni: u32) -> u32 {
        FROM_VETH | vni & 0x7fff
    }
}

/// Marks of packets within a sandbox.
pub mod mark {
    /// The top byte gives the kind of mark.
    pub const KIND: u32 = 0xff00_0000;
    /// A packet from a gateway's veth. The low bits hold the VNI.
    pub const GATEWAY: u32 = 0x6700_0000;
    /// A packet that a gateway has forwarded to a VIP. No network has the VNI 0.
    pub const BEHIND_GATEWAY: u32 = GATEWAY;
    /// A reply that returns through this node's host. It is no new flow, even if it goes to a published port.
    pub const REPLY_TO_HOST: u32 = 0x6900_0000;
    /// A task's packet that leaves the network with the task's own address as its source.
    pub const OWN_SOURCE: u32 = 0x6a00_0000;
    /// A packet that another member has brought in from outside. The low bits hold its node id.
    pub const OUTSIDE: u32 = 0x6d00_0000;
    /// A reply that returns through another member. The low bits hold its node id.
    pub const LEAD_BACK: u32 = 0x6f00_0000;
}

/// A flow as its task sees it.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct FlowKey {
    pub task: [u32; 4],
    /// The other end, also if the task has opened the flow.
    pub client: [u32; 4],
    pub task_port: u16,
    pub client_port: u16,
    /// IP protocol number. The upper 24 bits hold the ingress node in the map `rewritten`, and the guard's tag in
    /// policy's maps.
    pub protocol: u32,
}

/// Stands for this node as the ingress node. Node ids start at 1.
pub const HERE: u32 = 0;

/// A table of the flows from outside. Its number is its cell in the array of maps `flow_tables`.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowTable {
    /// Flows that are not established, or closed. So floods and short connections evict no established flow.
    Transient,
    /// Established TCP connections.
    Streams,
    /// Established flows of UDP and SCTP. Nothing closes them, so they would evict idle TCP connections.
    Datagrams,
}

impl FlowTable {
    pub const ALL: [Self; 3] = [Self::Transient, Self::Streams, Self::Datagrams];
    /// Cells of `flow_tables`: one for each table, and one for its predecessor while it grows.
    pub const CELLS: usize = 2 * Self::ALL.len();

    #[inline(always)]
    pub const fn cell(self) -> u32 {
        self as u32
    }

    /// The table's size on a busy node.
    pub const fn full_size(self) -> u32 {
        match self {
            Self::Streams => 131_072,
            Self::Transient | Self::Datagrams => 32_768,
        }
    }
}

/// The state of a flow from outside.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Flow {
    /// Low 24 bits of the ingress node's id, or [`HERE`].
    pub ingress: u32,
    /// Time of the last packet, in seconds.
    pub last_seen: u32,
    /// The port that the client uses.
    pub client_port: u16,
    // A byte each, since the two directions may run on two CPUs.
    pub answered: u8,
    pub client_closed: u8,
    pub task_closed: u8,
    pub padding: [u8; 3],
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
    /// Builds the key for a block of ports at `address`. A full key has 160 bits.
    #[inline(always)]
    pub const fn new(address: &[u32; 4], block: PortBlock) -> Self {
        TargetRangeKey {
            prefix_len: 160 - block.free_bits,
            data: [address[0], address[1], address[2], address[3], block.word],
        }
    }

    /// Builds the key for a block of ports in host mode, which admit only the flows that enter at this node.
    ///
    /// It sets a flag in the first byte of the block's word, which is otherwise zero. So no key of [`Self::new`] matches.
    #[inline(always)]
    pub const fn for_this_node(address: &[u32; 4], mut block: PortBlock) -> Self {
        const THIS_NODE_ONLY: u32 = u32::from_ne_bytes([1, 0, 0, 0]);
        block.word |= THIS_NODE_ONLY;
        Self::new(address, block)
    }

    /// Builds the key for a single port of an IPv4 task that only some IPv4 clients may reach: those whose address
    /// shares its first `client_bits` with `client`.
    ///
    /// The first word is that of a multicast address, so that no key of [`Self::new`] matches.
    #[inline(always)]
    pub const fn for_clients(task: u32, port: PortBlock, client: u32, client_bits: u32) -> Self {
        TargetRangeKey {
            prefix_len: 128 + client_bits,
            data: [u32::MAX, 0, task, port.word, client],
        }
    }
}

/// Value of `task_table`, by an address of a local task.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShortcutTask {
    /// The network's only subnet of that family.
    pub subnet: Addr,
    pub netmask: Addr,
    /// Ifindex of the task's veth in the sandbox, perhaps with [`Self::NO_SHORTCUT`].
    pub veth: u32,
    /// Ifindex of the VXLAN device that sends. Its low 24 bits are the VNI.
    pub tunnel: u32,
    pub mac: Mac,
    pub node_mac: Mac,
}

impl ShortcutTask {
    /// A bit of `veth` that no ifindex has.
    pub const NO_SHORTCUT: u32 = 1 << 31;

    /// An entry that only says whose address this is.
    ///
    /// The shortcut takes none of its packets: no device matches `veth`, and no source lies
    /// outside the subnet.
    pub fn without_shortcut(veth: u32, vni: u32) -> Self {
        ShortcutTask {
            veth: veth | Self::NO_SHORTCUT,
            tunnel: vni,
            ..Self::default()
        }
    }

    /// Whether `address` lies in the subnet of the task's network.
    #[inline(always)]
    pub fn is_in_subnet(&self, address: &[u32; 4]) -> bool {
        let differs = |word: usize| (address[word] ^ self.subnet.w[word]) & self.netmask.w[word];
        differs(0) | differs(1) | differs(2) | differs(3) == 0
    }
}

const _: () = assert!(size_of::<ShortcutTask>() == 52);
const _: () = assert!(size_of::<TargetKey>() == 20 && size_of::<TargetRangeKey>() == 24);

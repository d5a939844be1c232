//! Settings for the *underlay*, the network that carries the VXLAN tunnels: IPv6, WireGuard, a user's VPN, and devices
//! without Ethernet headers. The `CFG_*` flags belong in [`crate::NodeCfg::flags`].
//!
//! The maps name a node by 32 bits, its `vtep`. On an IPv6 underlay that is a handle. Map `vtep_addrs` leads from the
//! handle to the address, and `vtep_handles` leads back.

/// Flag of the node: its tunnels run over IPv6. Excludes `CFG_DIRECT`, because they need the device's UDP checksums.
pub const CFG_IPV6_TUNNEL: u32 = 16;

/// Flag of the node: map `l3_devices` has entries. Its keys are the ifindexes of devices without Ethernet headers.
pub const CFG_L3_DEVICES: u32 = 32;

/// Key of this node's own address in `vtep_addrs`.
pub const OWN_VTEP: u32 = 0;

/// Entries of `l3_devices`.
pub const MAX_L3_DEVICES: u32 = 4096;

/// The handle of a node, as on the wire: the low 24 bits of its id, in 0.0.0.0/8.
pub const fn vtep_handle(node: u32) -> u32 {
    (node & 0x00ff_ffff).to_be()
}

/// Flag of the node: `CFG_DIRECT` applies to one device. Its ifindex is the first word at [`TUNNEL_DEVICE`].
pub const CFG_ONE_DEVICE: u32 = 0x4000;

/// Flag of the node, beside [`CFG_ONE_DEVICE`]: all other devices drop tunnel packets. It suits only a VPN's device,
/// whose packets pass no lower device in the clear.
pub const CFG_VPN_ONLY: u32 = 0x2000;

/// Flag of a member: another one has the same address, such as a dead node whose lease has ended.
pub const MEMBER_SHARED: u32 = 1;

impl crate::MemberVal {
    /// Whether this source MAC may come from the member's address. A node's MAC ends with its id.
    #[inline(always)]
    pub const fn may_send_as(self, mac: &crate::Mac) -> bool {
        let id = (u16::from_be(mac[1]) as u32) << 16 | u16::from_be(mac[2]) as u32;
        id == self.node || self.flags & MEMBER_SHARED != 0
    }
}

/// The key in `vtep_addrs` that holds the device for [`CFG_ONE_DEVICE`] instead of a node's address.
pub const TUNNEL_DEVICE: u32 = u32::MAX;

/// The fixed ifindex of the VXLAN device inside WireGuard. Because it is fixed, one word of the configuration
/// selects both the device and its kind of addresses, and switching encryption is atomic for packets.
pub const ENCRYPTED_IFINDEX: u32 = 0x4f00_0000;

/// A node's address inside WireGuard, in the host's order: the low 24 bits of its id, in 10.0.0.0/8. On an IPv4
/// underlay it is the first word of a key of `vtep_handles`.
pub const fn inner_address(node: u32) -> u32 {
    0x0a00_0000 | (node & 0x00ff_ffff)
}

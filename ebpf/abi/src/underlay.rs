//! Tunnels over IPv6, and devices without Ethernet headers.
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

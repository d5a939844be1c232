//! What the modules below [`crate::detour`] must know of it.

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{Flow, Mac};

/// Not 0 while netd's rules exist.
#[btf_map(name = "detour_ready")]
static READY: Array<u32, 1> = Array::new();

/// What the way through the host changes in a packet.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) flow: Flow,
    pub(crate) macs: [Mac; 2],
    /// The device at whose ingress the packet goes on.
    pub(crate) ifindex: u32,
    /// The member that has sent it through the tunnel, or 0.
    pub(crate) vtep: u32,
    /// The protocol in the IPv4 header, or in the fragment header of IPv6.
    pub(crate) next_header: u8,
    /// 1 if the packet must not be fragmented, otherwise 0.
    pub(crate) dont_fragment: u8,
    /// 1 if the detour has replaced the packet's addresses, otherwise 0.
    pub(crate) is_disguised: u16,
}

#[inline(always)]
pub(crate) fn is_ready() -> bool {
    READY.get(0).is_some_and(|ready| *ready != 0)
}

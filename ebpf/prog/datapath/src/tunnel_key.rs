//! Tunnel keys: the outer headers of packets that pass the VXLAN device, over IPv4 or IPv6.
//!
//! The node has one VXLAN device for all networks, which takes the VNI and the remote address from each
//! packet's key. A *vtep* names a node: it is its IPv4 address, or on an IPv6 underlay a handle for its
//! address.

use aya_ebpf::{
    bindings::{BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, bpf_tunnel_key},
    btf_maps::HashMap,
    helpers::generated::bpf_skb_set_tunnel_key,
    macros::btf_map,
};
use ebpf_abi::{
    Addr, NodeCfg, size,
    underlay::{CFG_IPV6_TUNNEL, CFG_ONE_DEVICE, ENCRYPTED_IFINDEX, OWN_VTEP, TUNNEL_DEVICE, inner_address},
};

use crate::{
    maps::{MEMBERS, NO_PREALLOC},
    skb::Skb,
};

const TTL: u8 = 64;
const ECN_MASK: u8 = 3;

/// The IPv6 address of each vtep, and the entries [`OWN_VTEP`] and [`TUNNEL_DEVICE`].
#[btf_map(name = "vtep_addrs")]
static VTEP_ADDRS: HashMap<u32, Addr, { size::MEMBERS as usize }, NO_PREALLOC> = HashMap::new();

/// `bpf_tunnel_key` of Linux 5.15. The local address that follows needs 6.0.
#[repr(C)]
#[derive(Default)]
pub(crate) struct ShortKey {
    pub(crate) vni: u32,
    /// IPv4 is the first word, in the host's order.
    pub(crate) remote: Addr,
    unused: [u32; 2],
}

/// Whether tunnel packets may bypass the VXLAN device on this device of the host.
#[inline(always)]
pub(crate) fn is_tunnel_device(cfg: &NodeCfg, ifindex: u32) -> bool {
    if cfg.flags & CFG_ONE_DEVICE == 0 {
        return true;
    }
    let Some(device) = VTEP_ADDRS.get_ptr(TUNNEL_DEVICE) else {
        return false;
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    unsafe { (*device).w[0] == ifindex }
}

/// Addresses the packet to the node `vtep`, for the VXLAN device with the ifindex `device`. Returns false if
/// the node is unknown or the kernel refuses the key.
#[inline(never)]
pub(crate) fn set(skb: Skb, cfg: &NodeCfg, vtep: u32, vni: u32, device: u32) -> bool {
    // SAFETY: all zeros is a valid key.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = vni;
    key.tunnel_ttl = TTL;
    // The device derives the ECN bits by itself.
    key.tunnel_tos = skb.traffic_class() & !ECN_MASK;

    // The receiver knows members by the local address, whichever address the route would choose.
    let flags = if device == ENCRYPTED_IFINDEX {
        let Some(member) = MEMBERS.get_ptr(vtep) else {
            return false;
        };
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        key.__bindgen_anon_1.remote_ipv4 = inner_address(unsafe { (*member).node });
        u64::from(BPF_F_ZERO_CSUM_TX)
    } else if cfg.flags & CFG_IPV6_TUNNEL == 0 {
        key.__bindgen_anon_1.remote_ipv4 = u32::from_be(vtep);
        key.__bindgen_anon_3.local_ipv4 = u32::from_be(cfg.vtep);
        u64::from(BPF_F_ZERO_CSUM_TX)
    } else {
        let Some(remote) = VTEP_ADDRS.get_ptr(vtep) else {
            return false;
        };
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        key.__bindgen_anon_1.remote_ipv6 = unsafe { (*remote).w };
        let Some(local) = VTEP_ADDRS.get_ptr(OWN_VTEP) else {
            return false;
        };
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        key.__bindgen_anon_3.local_ipv6 = unsafe { (*local).w };
        u64::from(BPF_F_TUNINFO_IPV6)
    };

    // Kernels before 6.0 accept only the short key.
    // SAFETY: the key is readable for both sizes.
    unsafe {
        bpf_skb_set_tunnel_key(skb.raw(), &mut key, size_of::<bpf_tunnel_key>() as u32, flags) == 0
            || bpf_skb_set_tunnel_key(skb.raw(), &mut key, size_of::<ShortKey>() as u32, flags) == 0
    }
}

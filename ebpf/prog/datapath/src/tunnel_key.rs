//! Tunnel keys: the outer headers of packets that pass the VXLAN device, over IPv4 or IPv6.

use aya_ebpf::{
    bindings::{BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, bpf_tunnel_key},
    btf_maps::HashMap,
    helpers::generated::bpf_skb_set_tunnel_key,
    macros::btf_map,
};
use ebpf_abi::{
    Addr, NodeCfg, size,
    underlay::{CFG_IPV6_TUNNEL, OWN_VTEP},
};

use crate::{maps::ON_DEMAND, skb::Skb};

#[btf_map(name = "vtep_addrs")]
static VTEP_ADDRS: HashMap<u32, Addr, { size::MEMBERS as usize }, ON_DEMAND> = HashMap::new();

/// `bpf_tunnel_key` of Linux 5.15. The local address that follows needs 6.0.
#[repr(C)]
#[derive(Default)]
pub(crate) struct ShortKey {
    pub(crate) vni: u32,
    /// IPv4 is the first word, in the host's order.
    pub(crate) remote: Addr,
    unused: [u32; 2],
}

/// Addresses the packet to member `vtep`.
#[inline(never)]
pub(crate) fn set(skb: Skb, cfg: &NodeCfg, vtep: u32, vni: u32) -> bool {
    // SAFETY: all zeros is a valid key.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = vni;
    key.tunnel_ttl = 64;
    // The device derives the ECN bits by itself.
    key.tunnel_tos = skb.traffic_class() & !3;
    // The receiver knows members by the local address, whichever address the route would choose.
    let flags = if cfg.flags & CFG_IPV6_TUNNEL == 0 {
        key.__bindgen_anon_1.remote_ipv4 = u32::from_be(vtep);
        key.__bindgen_anon_3.local_ipv4 = u32::from_be(cfg.vtep);
        u64::from(BPF_F_ZERO_CSUM_TX)
    } else {
        let Some(remote) = VTEP_ADDRS.get_ptr(vtep) else {
            return false;
        };
        // SAFETY: an entry of a hash is freed after a grace period.
        key.__bindgen_anon_1.remote_ipv6 = unsafe { (*remote).w };
        let Some(local) = VTEP_ADDRS.get_ptr(OWN_VTEP) else {
            return false;
        };
        // SAFETY: as above.
        key.__bindgen_anon_3.local_ipv6 = unsafe { (*local).w };
        u64::from(BPF_F_TUNINFO_IPV6)
    };
    // SAFETY: the key is readable for both sizes.
    unsafe {
        bpf_skb_set_tunnel_key(skb.raw(), &mut key, size_of::<bpf_tunnel_key>() as u32, flags) == 0
            || bpf_skb_set_tunnel_key(skb.raw(), &mut key, size_of::<ShortKey>() as u32, flags) == 0
    }
}

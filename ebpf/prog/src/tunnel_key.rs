//! Tunnel keys: the outer headers of packets that pass the VXLAN device, over IPv4 or IPv6.

use aya_ebpf::{
    bindings::{BPF_F_TUNINFO_IPV6, BPF_F_ZERO_CSUM_TX, bpf_tunnel_key},
    btf_maps::HashMap,
    helpers::generated::{bpf_skb_get_tunnel_key, bpf_skb_set_tunnel_key},
    macros::btf_map,
};
use ebpf_abi::{
    Addr, D_NOT_MEMBER, D_TUNNEL, NodeCfg, size,
    underlay::{CFG_IPV6_TUNNEL, OWN_VTEP},
};

use crate::{
    maps::{MEMBERS, ON_DEMAND},
    skb::Skb,
    tunnel::From,
};

#[btf_map(name = "vtep_addrs")]
static VTEP_ADDRS: HashMap<u32, Addr, { size::MEMBERS as usize }, ON_DEMAND> = HashMap::new();
#[btf_map(name = "vtep_handles")]
static VTEP_HANDLES: HashMap<Addr, u32, { size::MEMBERS as usize }, ON_DEMAND> = HashMap::new();

/// `bpf_tunnel_key` of Linux 5.15. The local address that follows needs 6.0.
#[repr(C)]
#[derive(Default)]
struct ShortKey {
    vni: u32,
    /// IPv4 is the first word, in the host's order.
    remote: Addr,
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

/// The member that sent the packet. `Err` holds the drop counter.
#[inline(always)]
pub(crate) fn sender(skb: Skb, cfg: &NodeCfg) -> Result<From, u32> {
    let ipv6 = cfg.flags & CFG_IPV6_TUNNEL != 0;
    let flags = if ipv6 { u64::from(BPF_F_TUNINFO_IPV6) } else { 0 };
    let mut key = ShortKey::default();
    // SAFETY: the key is writable for its size. The call fails for the other family, so no IPv4 source can pose as a
    // handle.
    if unsafe { bpf_skb_get_tunnel_key(skb.raw(), (&raw mut key).cast(), size_of::<ShortKey>() as u32, flags) } != 0 {
        return Err(D_TUNNEL);
    }
    let mut vtep = key.remote.w[0].to_be();
    if ipv6 {
        // SAFETY: an entry of a hash is freed after a grace period.
        vtep = unsafe { *VTEP_HANDLES.get_ptr(&key.remote).ok_or(D_NOT_MEMBER)? };
    } else if MEMBERS.get_ptr(vtep).is_none() {
        return Err(D_NOT_MEMBER);
    }
    Ok(From { vni: key.vni, vtep })
}

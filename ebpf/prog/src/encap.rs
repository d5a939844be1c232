//! Sends packets into the VXLAN tunnel and checks its MTU.

use aya_ebpf::{
    bindings::{BPF_F_ZERO_CSUM_TX, bpf_tunnel_key},
    helpers::generated::bpf_skb_set_tunnel_key,
};
use ebpf_abi::{C_TOO_BIG, CFG_DIRECT, D_TUNNEL, Mac, NodeCfg};

use crate::{
    counters::{count, drop},
    icmp_answer,
    parse::Packet,
    skb::{ETH, Skb},
    tunnel,
};

/// Size of `bpf_tunnel_key` in Linux 5.15, in bytes. The local address that follows needs 6.0.
pub(crate) const KEY_5_15: u32 = 28;

/// Encapsulates the packet for another node. The inner destination MAC selects the receiver there; the source MAC is
/// this node's.
#[inline(always)]
pub(crate) fn to_node(skb: Skb, cfg: &NodeCfg, vtep: u32, vni: u32, dst: &Mac) -> i32 {
    if cfg.flags & CFG_DIRECT != 0 {
        let verdict = tunnel::send(skb, cfg, vtep, vni, dst);
        if verdict != tunnel::UNSENT {
            return verdict;
        }
    }
    if !skb.set_macs(dst, &cfg.mac) {
        return drop(D_TUNNEL);
    }
    // SAFETY: all zeros is a valid key.
    let mut key: bpf_tunnel_key = unsafe { core::mem::zeroed() };
    key.tunnel_id = vni;
    key.tunnel_ttl = 64;
    key.__bindgen_anon_1.remote_ipv4 = u32::from_be(vtep);
    // The receiver knows members by this address, whichever address the route would choose.
    key.__bindgen_anon_3.local_ipv4 = u32::from_be(cfg.vtep);
    let flags = u64::from(BPF_F_ZERO_CSUM_TX);
    // SAFETY: the key is readable for the size given.
    unsafe {
        if bpf_skb_set_tunnel_key(skb.raw(), &mut key, size_of::<bpf_tunnel_key>() as u32, flags) != 0
            && bpf_skb_set_tunnel_key(skb.raw(), &mut key, KEY_5_15, flags) != 0
        {
            return drop(D_TUNNEL);
        }
    }
    skb.redirect(cfg.vxlan_ifindex)
}

/// Like [`to_node`], but answers with ICMP if the packet is too big. GSO packets pass: the peers have sized their
/// segments.
#[inline(always)]
pub(crate) fn to_node_checked(skb: Skb, cfg: &NodeCfg, p: &Packet, vtep: u32, vni: u32, dst: &Mac) -> i32 {
    if too_big(skb, cfg, p) {
        return tell(skb, cfg, p);
    }
    to_node(skb, cfg, vtep, vni, dst)
}

/// Whether the packet will not fit the tunnel.
#[inline(always)]
pub(crate) fn too_big(skb: Skb, cfg: &NodeCfg, p: &Packet) -> bool {
    skb.len() > u32::from(cfg.mtu) + ETH as u32 && skb.gso_size() == 0 && p.df
}

/// Reports the tunnel's MTU to the sender by ICMP.
#[inline(always)]
pub(crate) fn tell(skb: Skb, cfg: &NodeCfg, p: &Packet) -> i32 {
    count(C_TOO_BIG);
    icmp_answer::too_big(skb, p, u32::from(cfg.mtu))
}

//! Sends packets into the VXLAN tunnel and checks its MTU.
//!
//! [`direct_tunnel`] writes the outer headers where it can, and the VXLAN device does otherwise. `vtep` is
//! the receiving node's tunnel address. An `i32` result is a tc verdict.

use ebpf_abi::{C_TOO_BIG, CFG_DIRECT, D_TUNNEL, D_TUNNEL_MTU, Mac, NodeCfg, underlay::CFG_IPV6_TUNNEL};

use crate::{
    counters::{count, drop_packet},
    direct_tunnel, icmp_answer,
    parse::Packet,
    skb::Skb,
    tunnel_key,
};

/// Encapsulates the packet for another node. The inner destination MAC selects the receiver there; the source MAC is
/// this node's.
#[inline(always)]
pub(crate) fn to_node(skb: Skb, cfg: &NodeCfg, vtep: u32, vni: u32, dst: &Mac) -> i32 {
    if cfg.flags & CFG_DIRECT != 0 {
        let verdict = direct_tunnel::send(skb, cfg, vtep, vni, dst);
        if verdict != direct_tunnel::UNSENT {
            return verdict;
        }
    }

    // SAFETY: a reference is readable. netd may change the word at any time, so it is read once.
    let device = unsafe { core::ptr::read_volatile(&cfg.vxlan_ifindex) };
    if !skb.set_macs(dst, &cfg.mac) || !tunnel_key::set(skb, cfg, vtep, vni, device) {
        return drop_packet(D_TUNNEL);
    }
    skb.redirect(device)
}

/// Like [`to_node`], but answers with ICMP if the packet is too big.
#[inline(always)]
pub(crate) fn to_node_checked(skb: Skb, cfg: &NodeCfg, packet: &Packet, vtep: u32, vni: u32, dst: &Mac) -> i32 {
    if too_big(skb, cfg, packet) {
        return answer_too_big(skb, cfg, packet);
    }
    to_node(skb, cfg, vtep, vni, dst)
}

/// Whether the packet will not fit the tunnel.
#[inline(always)]
pub(crate) fn too_big(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> bool {
    skb.segment_len(packet.v6) > u32::from(cfg.mtu) && (packet.dont_fragment || !can_fragment(cfg))
}

/// Whether an outer packet may exceed the underlay's MTU. Linux never fragments VXLAN over IPv6.
#[inline(always)]
pub(crate) fn can_fragment(cfg: &NodeCfg) -> bool {
    cfg.flags & CFG_IPV6_TUNNEL == 0
}

/// Reports the tunnel's MTU to the sender by ICMP.
#[inline(always)]
pub(crate) fn answer_too_big(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> i32 {
    count(D_TUNNEL_MTU);
    if !packet.is_later_fragment {
        count(C_TOO_BIG);
    }
    icmp_answer::too_big(skb, packet, u32::from(cfg.mtu))
}

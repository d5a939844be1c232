//! Handles external clients and other nodes' VXLAN, at the ingress of a host device.

use ebpf_abi::{CFG_DIRECT, D_NOT_MEMBER, D_SPOOF_WIRE, NodeCfg, REV_OUTSIDE, underlay::CFG_VPN_ONLY};

use crate::{
    balance::{Origin, Picked, pick, service},
    counters::drop,
    direct_tunnel,
    hooks::{forward, overlay},
    icmp_answer, icmp_error, link_layer,
    maps::config,
    member_check,
    parse::{Packet, Parsed, UDP, parse},
    reverse_nat::Client,
    skb::{NEXT, Skb},
    tunnel_key,
};

/// Decapsulates simple VXLAN packets if `CFG_DIRECT` allows it. The VXLAN device handles the rest.
#[inline(always)]
fn tunnelled(skb: Skb, cfg: &NodeCfg, p: &mut Packet) -> i32 {
    if cfg.flags & CFG_VPN_ONLY != 0 && !tunnel_key::may_use(cfg, skb.ifindex()) {
        return drop(D_NOT_MEMBER);
    }
    if cfg.flags & CFG_DIRECT == 0 {
        return NEXT;
    }
    match direct_tunnel::take(skb, cfg, p) {
        Some(from) => overlay::walk(skb, cfg, from.vni, from.vtep, p),
        None => NEXT,
    }
}

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return NEXT };
    if !link_layer::make_plain(skb, cfg) {
        return NEXT;
    }
    let mut p = Packet::default();
    match parse(skb, 0, &mut p) {
        Parsed::Ports => {}
        Parsed::Icmp => return icmp_error::to_service(skb, cfg, &p, 0),
        _ => return NEXT,
    }
    if p.proto() == UDP && u32::from(p.flow.dport) == cfg.vxlan_port {
        return tunnelled(skb, cfg, &mut p);
    }
    // A port on 127.0.0.1 is for the node's own processes. The kernel drops such a packet from the wire.
    if p.flow.daddr.w[3] == u32::from_ne_bytes([127, 0, 0, 1]) && p.flow.daddr.w[0] == 0 {
        return NEXT;
    }
    let Some(svc) = service(&p.flow, 0) else { return NEXT };
    // A task's reply would pass there as this node's VXLAN.
    if u32::from(p.flow.sport) == cfg.vxlan_port && p.proto() == UDP && member_check::is_from_member(&p) {
        return drop(D_SPOOF_WIRE);
    }
    match pick(&p, svc, Origin::Wire(skb)) {
        Picked::Backend(b) => {
            let c = Client {
                vtep: 0,
                ifindex: 0,
                mac: [0; 3],
                flags: REV_OUTSIDE,
            };
            forward::<true>(skb, cfg, &p, svc, b, p.flow.saddr, c)
        }
        Picked::Nobody => icmp_answer::refuse(skb, &p),
        Picked::Verdict(verdict) => verdict,
    }
}

//! Checks that a reply under a service's address comes from the node of its flow's backend.

use ebpf_abi::NodeCfg;

use crate::{
    affinity, balance, flow_counters, icmp_quote,
    maps::scratch,
    parse::{Packet, Parsed, TCP, same},
    skb::Skb,
};

/// Whether member `vtep` may send this packet under a VIP.
#[inline(always)]
pub(crate) fn admits_vip(skb: Skb, cfg: &NodeCfg, p: &Packet, seen: Parsed, vtep: u32) -> bool {
    match seen {
        Parsed::Ports => {
            if let Some(admitted) = by_entry(skb, cfg, p, p.flow.net_proto >> 8, vtep) {
                return admitted;
            }
        }
        Parsed::Icmp if read_request(skb, p) => {}
        _ => return false,
    }
    node_of_request(u32::from(p.v6)) == vtep
}

/// Checks and records a reply. `vni` is the VIP's network, or 0 for a published port. Returns `None` if the flow has
/// no entry, and leaves its request in the scratch's `quoted`.
#[inline(always)]
pub(crate) fn by_entry(skb: Skb, cfg: &NodeCfg, p: &Packet, vni: u32, vtep: u32) -> Option<bool> {
    let b = affinity::on_reply(p, vni, vtep)?;
    if b.vtep != vtep {
        return Some(false);
    }
    flow_counters::from_service(skb, cfg, p, b);
    Some(true)
}

/// Reads the request that an ICMP error quotes. Returns false unless it went to the error's source.
#[inline(never)]
fn read_request(skb: Skb, p: &Packet) -> bool {
    scratch()
        .is_some_and(|s| icmp_quote::read(skb, p, p.flow.net_proto >> 8, s) && same(&s.quoted.daddr, &p.flow.saddr))
}

/// The node that would get the request in the scratch's `quoted`, or 0. A flood may have evicted its entry.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn node_of_request(v6: u32) -> u32 {
    let Some(s) = scratch() else { return 0 };
    let (f, v6) = (&s.quoted, v6 != 0);
    if let Some(b) = balance::known(f, v6) {
        return b.vtep;
    }
    let vni = f.net_proto >> 8;
    let Some(svc) = balance::vip_port(f, vni).or_else(|| balance::wildcard(f, vni)) else {
        return 0;
    };
    balance::choose(f, v6, f.net_proto & 0xff == TCP, svc).map_or(0, |b| b.vtep)
}

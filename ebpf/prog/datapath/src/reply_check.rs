//! Checks that a reply under a service's address comes from the node of its flow's backend.
//!
//! The backend's node translates a reply before it enters the tunnel, so its source is the service's virtual
//! IP (VIP) or published port. Without this check, any node could answer for any service. The overlay hook
//! passes the sending node's tunnel address as `vtep`.

use ebpf_abi::NodeCfg;

use crate::{
    affinity, balance, flow_counters, icmp_quote,
    parse::{Packet, Parsed, TCP, same_addr},
    scratch::scratch,
    skb::Skb,
};

/// Whether member `vtep` may send this packet under a VIP.
#[inline(always)]
pub(crate) fn admits_vip(skb: Skb, cfg: &NodeCfg, packet: &Packet, parsed: Parsed, vtep: u32) -> bool {
    match parsed {
        Parsed::Ports => {
            if let Some(admitted) = check_by_affinity(skb, cfg, packet, packet.flow.vni(), vtep) {
                return admitted;
            }
        }
        Parsed::Icmp if read_request(skb, packet) => {}
        _ => return false,
    }

    // The flow has no affinity entry, or the packet is an ICMP error. Both left the request in the scratch.
    node_of_request(u32::from(packet.v6)) == vtep
}

/// Returns whether the flow's backend runs on `vtep`, and records the reply if so. `vni` is the VIP's
/// network, or 0 for a published port.
///
/// Returns `None` if the flow has no affinity entry, and leaves its request in the scratch's `quoted`.
#[inline(always)]
pub(crate) fn check_by_affinity(skb: Skb, cfg: &NodeCfg, packet: &Packet, vni: u32, vtep: u32) -> Option<bool> {
    let backend = affinity::on_reply(packet, vni, vtep)?;
    if backend.vtep != vtep {
        return Some(false);
    }
    flow_counters::from_service(skb, cfg, packet, backend);
    Some(true)
}

/// Reads the request that an ICMP error quotes. Returns false unless it went to the error's source.
#[inline(never)]
fn read_request(skb: Skb, packet: &Packet) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    unsafe { scratch() }.is_some_and(|scratch| {
        icmp_quote::read(skb, packet, packet.flow.vni(), scratch)
            && same_addr(&scratch.quoted.daddr, &packet.flow.saddr)
    })
}

/// The node that would get the request in the scratch's `quoted`, or 0. A flood may have evicted its entry.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn node_of_request(v6: u32) -> u32 {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return 0;
    };
    let (flow, v6) = (&scratch.quoted, v6 != 0);
    if let Some(backend) = balance::recorded_backend(flow, v6) {
        return backend.vtep;
    }

    let vni = flow.vni();
    let Some(service) = balance::find_vip_port(flow, vni).or_else(|| balance::find_vip_wildcard(flow, vni)) else {
        return 0;
    };
    balance::predict_backend(flow, v6, flow.proto() == TCP, service).map_or(0, |backend| backend.vtep)
}

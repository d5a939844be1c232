//! Handles local processes that connect to the node's address or 127.0.0.1, at the ingress of the host's loopback.
//!
//! Packets to a published port are balanced like those from outside. All others go on to the host, except those that
//! return from a [`detour`].

use ebpf_abi::{Addr, D_CHECKSUM, Flow, REV_HOST};

use crate::{
    balance::{Origin, Picked, find_service, is_early, pick_backend},
    counters::drop_packet,
    detour,
    hooks::forward,
    icmp_answer, icmp_error,
    maps::config,
    nat,
    parse::{Packet, Parsed, parse},
    proxy_ports,
    reverse_nat::Client,
    skb::{NEXT, Skb},
};

/// Returns the tc verdict for a packet on the loopback.
#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return NEXT };
    if detour::is_under_way(skb) {
        return detour::return_to_origin(skb);
    }

    let mut packet = Packet::default();
    match parse(skb, 0, &mut packet) {
        Parsed::Ports => {}
        // From a local client, or from `fib::route`.
        Parsed::Icmp if !is_loopback(&packet) => return icmp_error::to_service(skb, cfg, &packet, 0),
        _ => return NEXT,
    }

    let Some(service) = find_service(&packet.flow, 0) else {
        return NEXT;
    };
    if proxy_ports::is_reserved(service) {
        return NEXT;
    }
    let backend = match pick_backend(&packet, service, Origin::Host(skb)) {
        Picked::Backend(backend) => backend,
        Picked::NoBackend => return icmp_answer::refuse(skb, &packet),
        Picked::Verdict(verdict) => return verdict,
    };

    let client = Client {
        vtep: 0,
        ifindex: 0,
        mac: [0; 3],
        flags: REV_HOST,
    };

    let mut visible_client = packet.flow.saddr;
    if is_loopback(&packet) {
        // 127.0.0.1 means nothing to the backend: it sees the node.
        visible_client = Addr::v4_word(cfg.vtep);
        // The backend's node will translate the destination, so only the source is rewritten here.
        if backend.vtep != 0 && !is_early(backend) {
            let translated = Flow {
                saddr: visible_client,
                ..packet.flow
            };
            if !nat::rewrite(skb, &packet, &translated) {
                return drop_packet(D_CHECKSUM);
            }
        }
    }

    // A backend without a tunnel address is on this node.
    if backend.vtep == 0 {
        skb.forget_route();
    }
    // Loopback packets have any size, and local routes ignore the path MTU in an ICMP error. So the outer packet is
    // fragmented instead.
    forward::<false>(skb, cfg, &packet, service, backend, visible_client, client)
}

#[inline(always)]
fn is_loopback(packet: &Packet) -> bool {
    !packet.v6 && u32::from_be(packet.flow.saddr.w[3]) >> 24 == 127
}

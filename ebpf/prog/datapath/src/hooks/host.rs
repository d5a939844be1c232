//! Handles local processes that connect to the node's address or 127.0.0.1, at the ingress of the host's loopback.

use ebpf_abi::{Addr, D_CHECKSUM, Flow, REV_HOST};

use crate::{
    balance::{Origin, Picked, is_early, pick, service},
    counters::drop,
    hooks::forward,
    icmp_answer, icmp_error,
    maps::config,
    nat,
    parse::{Packet, Parsed, parse},
    reverse_nat::Client,
    skb::{NEXT, Skb},
};

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return NEXT };
    let mut p = Packet::default();
    match parse(skb, 0, &mut p) {
        Parsed::Ports => {}
        // From a local client, or from `fib::route`.
        Parsed::Icmp if !is_loopback(&p) => return icmp_error::to_service(skb, cfg, &p, 0),
        _ => return NEXT,
    }
    let Some(svc) = service(&p.flow, 0) else { return NEXT };
    let b = match pick(&p, svc, Origin::Host(skb)) {
        Picked::Backend(b) => b,
        Picked::Nobody => return icmp_answer::refuse(skb, &p),
        Picked::Verdict(verdict) => return verdict,
    };
    let c = Client {
        vtep: 0,
        ifindex: 0,
        mac: [0; 3],
        flags: REV_HOST,
    };
    let mut seen = p.flow.saddr;
    if is_loopback(&p) {
        // 127.0.0.1 means nothing to the backend: it sees the node.
        seen = Addr::v4_word(cfg.vtep);
        if b.vtep != 0 && !is_early(b) {
            let to = Flow { saddr: seen, ..p.flow };
            if !nat::rewrite(skb, &p, &to) {
                return drop(D_CHECKSUM);
            }
        }
    }
    if b.vtep == 0 {
        skb.forget_route();
    }
    // Loopback packets have any size, and local routes ignore the path MTU in an ICMP error. So the outer packet is
    // fragmented instead.
    forward::<false>(skb, cfg, &p, svc, b, seen, c)
}

#[inline(always)]
fn is_loopback(p: &Packet) -> bool {
    !p.v6 && u32::from_be(p.flow.saddr.w[3]) >> 24 == 127
}

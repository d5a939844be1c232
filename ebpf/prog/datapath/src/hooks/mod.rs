//! Packet handling, one module per hook.

pub(crate) mod endpoint;
pub(crate) mod host;
pub(crate) mod netdev;
pub(crate) mod overlay;

use ebpf_abi::{Addr, Backend, C_EARLY, C_TO_LOCAL, C_TO_REMOTE, D_NO_ROUTE, NodeCfg, SvcVal, options::MASQUERADE};

use crate::{
    balance::{is_early, node_of, port_at},
    counters::{count, drop},
    deliver, flow_counters,
    maps::Target,
    parse::{Packet, of_family},
    reverse_nat::Client,
    skb::Skb,
    tunnel_send,
};

/// Sends the packet to the chosen backend, local or remote. `seen` is the client address that a local backend will see.
/// With `CHECK`, a packet too big for the tunnel gets an ICMP error.
#[inline(always)]
fn forward<const CHECK: bool>(
    skb: Skb,
    cfg: &NodeCfg,
    p: &Packet,
    svc: &SvcVal,
    b: &Backend,
    seen: Addr,
    mut c: Client,
) -> i32 {
    let early = is_early(b);
    // An IPVS node routes, so it drops oversized packets. Even local senders need the ICMP error then.
    if (CHECK || early || !tunnel_send::can_fragment(cfg)) && b.vtep != 0 && tunnel_send::too_big(skb, cfg, p) {
        return tunnel_send::answer_too_big(skb, cfg, p);
    }
    flow_counters::to_backend(skb, cfg, p, b);
    let mut mac = &b.mac;
    if b.vtep == 0 || early {
        let t = Target {
            addr: of_family(p.v6, b.addr4, &b.addr6),
            port: port_at(svc, &p.flow, b, p.v6),
            ifindex: b.ifindex,
            vni: b.vni,
            mac: b.mac,
        };
        c.flags |= svc.flags & MASQUERADE;
        if let Err(verdict) = deliver::translate(skb, cfg, p, &t, seen, c) {
            return verdict;
        }
        if !early {
            count(C_TO_LOCAL);
            return deliver::plain(skb, cfg, b.ifindex, &b.mac);
        }
        count(C_EARLY);
        match node_of(b, p.v6) {
            Some(r) => mac = &r.mac,
            None => return drop(D_NO_ROUTE),
        }
    }
    count(C_TO_REMOTE);
    tunnel_send::to_node(skb, cfg, b.vtep, b.vni, mac)
}

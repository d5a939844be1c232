//! Forwards ICMP errors about translated flows to the backend or to the client.

use ebpf_abi::{
    Backend, C_ICMP_TRANSLATED, C_OVERLAY_RETURN, D_CHECKSUM, D_NO_ROUTE, Flow, NodeCfg, RevVal, options::MASQUERADE,
};

use crate::{
    balance,
    counters::{count, drop},
    deliver, icmp_quote,
    maps::{FORWARD, REVERSE, Scratch, scratch},
    parse::{Packet, TCP, of_family, same},
    skb::{LO, NEXT, Skb},
    tunnel_send,
};

/// The other direction of a flow.
#[inline(always)]
fn turn(f: &Flow, into: &mut Flow) {
    (into.saddr, into.daddr) = (f.daddr, f.saddr);
    (into.sport, into.dport) = (f.dport, f.sport);
    into.net_proto = f.net_proto;
}

/// Forwards an error about a service's reply to the flow's backend. Returns [`NEXT`] if it is not about a service. The
/// helpers share data through the scratch map, because the whole call chain has 512 bytes of stack.
#[inline(always)]
pub(crate) fn to_service(skb: Skb, cfg: &NodeCfg, p: &Packet, vni: u32) -> i32 {
    let Some(b) = backend_of(skb, p, vni) else {
        return NEXT;
    };
    match aim(p, b) {
        LATE => count(C_ICMP_TRANSLATED),
        NOW => {
            let verdict = to_endpoint(skb, cfg, p);
            if verdict != TRANSLATED {
                return verdict;
            }
        }
        _ => return drop(D_NO_ROUTE),
    }
    let Some(s) = scratch() else { return NEXT };
    tunnel_send::to_node(skb, cfg, s.vtep, s.to.vni, &s.to.mac)
}

/// Reads the error and finds the backend of its flow.
#[inline(never)]
fn backend_of(skb: Skb, p: &Packet, vni: u32) -> Option<&'static Backend> {
    let s = scratch()?;
    if !icmp_quote::read(skb, p, vni, s) || !same(&s.quoted.saddr, &p.flow.daddr) {
        return None;
    }
    turn(&s.quoted, &mut s.arrived.flow);
    s.arrived.vtep = 0;
    let f = &s.arrived.flow;
    let svc = match balance::service(f, vni) {
        Some(svc) => svc,
        None if vni != 0 => balance::wildcard(f, vni)?,
        None => return None,
    };
    let b = match balance::known(f, p.v6) {
        Some(b) => b,
        None => balance::choose(f, p.v6, f.net_proto & 0xff == TCP, svc)?,
    };
    s.to.port = balance::port_at(svc, f, b, p.v6);
    Some(b)
}

/// Results of [`aim`]: the backend's node translates (`LATE`), this node does (`NOW`), or the node is unknown
/// (`NOWHERE`).
const LATE: u32 = 0;
const NOW: u32 = 1;
const NOWHERE: u32 = 2;

/// Records `b` as the recipient of the error.
#[inline(never)]
fn aim(p: &Packet, b: &Backend) -> u32 {
    let Some(s) = scratch() else { return NOWHERE };
    s.vtep = b.vtep;
    s.to.addr = of_family(p.v6, b.addr4, &b.addr6);
    (s.to.vni, s.to.mac) = (b.vni, b.mac);
    if b.vtep == 0 {
        s.to.ifindex = b.ifindex;
        return NOW;
    }
    s.to.ifindex = 0;
    if !balance::is_early(b) {
        return LATE;
    }
    match balance::node_of(b, p.v6) {
        Some(r) => s.to.mac = r.mac,
        None => return NOWHERE,
    }
    NOW
}

/// Result of [`to_endpoint`] for a remote backend: the packet is translated, and the caller must send it.
const TRANSLATED: i32 = -2;

/// Forwards an error about a flow that this node translated to its backend. The scratch must hold the recipient, the
/// quoted flow and the untranslated flow. Returns [`NEXT`] for an unknown flow.
#[inline(never)]
pub(crate) fn to_endpoint(skb: Skb, cfg: &NodeCfg, p: &Packet) -> i32 {
    let Some(s) = scratch() else { return NEXT };
    s.back = s.quoted;
    s.back.saddr = s.to.addr;
    s.back.net_proto = s.to.vni << 8 | s.quoted.net_proto & 0xff;
    if s.to.port != 0 {
        s.back.sport = s.to.port;
    }
    if let Some(f) = FORWARD.get(&s.arrived) {
        s.back.dport = f.sport;
        if f.pad & MASQUERADE != 0 {
            s.back.daddr = s.quoted.saddr;
        }
    }
    let Some(v) = REVERSE.get(&s.back) else { return NEXT };
    if !same(&v.oaddr, &s.quoted.saddr) || v.oport != s.quoted.sport || v.cport != s.quoted.dport {
        return NEXT;
    }
    s.outer.saddr = p.flow.saddr;
    s.outer.daddr = s.to.addr;
    if !icmp_quote::rewrite(skb, p, s, &s.back) {
        return drop(D_CHECKSUM);
    }
    count(C_ICMP_TRANSLATED);
    if s.to.ifindex == 0 {
        return TRANSLATED;
    }
    if skb.ifindex() == LO {
        skb.forget_route();
    }
    deliver::plain(skb, cfg, s.to.ifindex, &s.to.mac)
}

/// Reads the flow that a tunnelled error quotes into `s`, in the client's direction.
#[inline(never)]
pub(crate) fn read_late(skb: Skb, p: &Packet, vtep: u32, s: &mut Scratch) -> bool {
    if !icmp_quote::read(skb, p, p.flow.net_proto >> 8, s) {
        return false;
    }
    turn(&s.quoted, &mut s.arrived.flow);
    s.arrived.vtep = vtep;
    true
}

/// Rewrites a backend's error so that it comes from the service. Returns the reverse entry, or `None` if the flow is
/// not translated.
#[inline(never)]
pub(crate) fn from_backend(skb: Skb, p: &Packet) -> Option<&'static RevVal> {
    let s = scratch()?;
    if !icmp_quote::read(skb, p, p.flow.net_proto >> 8, s) {
        return None;
    }
    turn(&s.quoted, &mut s.back);
    s.way = *REVERSE.get(&s.back)?;
    if !same(&p.flow.saddr, &s.back.saddr) || !same(&p.flow.daddr, &s.back.daddr) {
        return None;
    }
    let v = &s.way;
    s.inner = Flow {
        saddr: v.caddr,
        daddr: v.oaddr,
        sport: v.cport,
        dport: v.oport,
        net_proto: 0,
    };
    turn(&s.inner, &mut s.outer);
    if !icmp_quote::rewrite(skb, p, s, &s.inner) {
        return None;
    }
    count(C_ICMP_TRANSLATED);
    Some(&s.way)
}

/// Whether an error from the tunnel comes back from a published port: it quotes what a client sent there.
#[inline(never)]
pub(crate) fn is_return(skb: Skb, p: &Packet) -> bool {
    let Some(s) = scratch() else { return false };
    if !icmp_quote::read(skb, p, 0, s) || !same(&s.quoted.daddr, &p.flow.saddr) || !same(&s.quoted.saddr, &p.flow.daddr)
    {
        return false;
    }
    let found = balance::service(&s.quoted, 0).is_some();
    if found {
        count(C_OVERLAY_RETURN);
    }
    found
}

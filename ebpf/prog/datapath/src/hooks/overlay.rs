//! Handles packets from other nodes, at the ingress of the external VXLAN device.

use ebpf_abi::{
    Addr, C_EARLY_RETURN, C_OVERLAY_EARLY, C_OVERLAY_PLAIN, C_OVERLAY_RETURN, C_OVERLAY_SERVICE, CFG_EARLY, D_CHECKSUM,
    D_MALFORMED, D_NO_ENDPOINT, D_NO_TARGET, D_SPOOF_MEMBER, EpAddrKey, EpAddrVal, EpMacKey, EpMacVal, Flow, NodeCfg,
    REV_HOST, REV_OUTSIDE, ROUTE_NODE, ROUTE_VIP, RevVal, TARGET_EARLY, TargetKey, TargetVal, options::MASQUERADE,
};

use crate::{
    affinity,
    balance::published_source,
    counters::{count, drop},
    deliver, fib, flow_counters, icmp_error,
    maps::{EP_BY_ADDR, EP_BY_MAC, REVERSE, TARGETS, Target, config, scratch},
    member_check, nat,
    parse::{Packet, Parsed, of_family, parse},
    port_ranges, reply_check, reverse_entry,
    reverse_nat::Client,
    routes::route_of,
    skb::{NEXT, SHOT, Skb, same_mac},
};

/// 127.0.0.1 as on the wire.
const LOCALHOST: u32 = u32::from_ne_bytes([127, 0, 0, 1]);

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return SHOT };
    match member_check::sender(skb, cfg) {
        Ok(from) => walk(skb, cfg, from.vni, from.vtep, &mut Packet::default()),
        Err(reason) => drop(reason),
    }
}

/// Handles a decapsulated packet that member `vtep` sent into network `vni`. Overwrites `p`, which saves stack.
#[inline(always)]
pub(super) fn walk(skb: Skb, cfg: &NodeCfg, vni: u32, vtep: u32, p: &mut Packet) -> i32 {
    *p = Packet::default();
    let seen = parse(skb, vni, p);
    if matches!(seen, Parsed::Bad | Parsed::NotIp) {
        return drop(D_MALFORMED);
    }
    let Some(dst) = skb.dst_mac() else {
        return drop(D_MALFORMED);
    };
    let mut flags = REV_OUTSIDE;
    let t = if same_mac(&dst, &cfg.mac) {
        let e = match to_this_node(skb, cfg, p, seen, vtep) {
            Ok(verdict) => return verdict,
            Err(e) => e,
        };
        match seen {
            Parsed::Ports if is_early_target(p) => {}
            Parsed::Icmp => return early_error(skb, cfg, p, vtep, e),
            _ => return drop(p.why_no_ports()),
        }
        count(C_OVERLAY_EARLY);
        Target {
            addr: p.flow.daddr,
            port: 0,
            ifindex: e.ifindex,
            vni,
            mac: e.mac,
        }
    } else {
        let Some(e) = EP_BY_MAC.get_ptr(EpMacKey { vni, mac: dst, pad: 0 }) else {
            return drop(D_NO_ENDPOINT);
        };
        // SAFETY: an entry of a hash is freed after a grace period.
        let e = unsafe { &*e };
        match seen {
            Parsed::Ports => {}
            Parsed::Icmp => return late_error(skb, cfg, p, vtep, e),
            _ => return drop(p.why_no_ports()),
        }
        let addr = of_family(p.v6, e.addr4, &e.addr6);
        let Some(offer) = target(&p.flow, &addr, p.flow.dport) else {
            return drop(D_NO_TARGET);
        };
        count(C_OVERLAY_SERVICE);
        flags |= offer.flags & MASQUERADE;
        Target {
            addr,
            port: offer.tport,
            ifindex: e.ifindex,
            vni,
            mac: dst,
        }
    };
    // A service packet. Either it names its backend by MAC and still has the service's address, or it is already
    // translated.
    let c = Client {
        vtep,
        ifindex: 0,
        mac: [0; 3],
        flags,
    };
    deliver::to_backend(skb, cfg, p, &t, p.flow.saddr, c)
}

/// Handles traffic between tasks, and replies to this node's clients. Returns `Err` with the endpoint for an external
/// client's packet that an IPVS node has translated.
#[inline(always)]
fn to_this_node(skb: Skb, cfg: &NodeCfg, p: &Packet, seen: Parsed, vtep: u32) -> Result<i32, &'static EpAddrVal> {
    let vni = p.flow.net_proto >> 8;
    let early = cfg.flags & CFG_EARLY != 0;
    // A SYN starts a new flow, so it cannot be a reply in an older one.
    if early && !p.syn {
        let verdict = early_return(skb, cfg, p, seen, vtep);
        if verdict != NEXT {
            return Ok(verdict);
        }
    }
    // Addresses never overlap within a cluster, so one lookup under network 0 finds the endpoint and its network.
    let e = EP_BY_ADDR.get_ptr(EpAddrKey {
        addr: p.flow.daddr,
        vni: 0,
    });
    if let Some(e) = e {
        // SAFETY: as above.
        let e = unsafe { &*e };
        let outside = e.vni == vni && {
            match route_of(vni, &p.flow.saddr) {
                Some(r) => {
                    if r.kind == ROUTE_NODE && r.vtep == vtep {
                        reverse_entry::on_direct(p);
                    } else if r.kind != ROUTE_VIP || !reply_check::admits_vip(skb, cfg, p, seen, vtep) {
                        return Ok(drop(D_SPOOF_MEMBER));
                    }
                    count(C_OVERLAY_PLAIN);
                    return Ok(deliver::plain(skb, cfg, e.ifindex, &e.mac));
                }
                None => true,
            }
        };
        if is_return(skb, cfg, p, seen, vtep) {
            return Ok(deliver::plain(skb, cfg, e.ifindex, &e.mac));
        }
        return if early && outside {
            Err(e)
        } else {
            Ok(drop(D_SPOOF_MEMBER))
        };
    }
    if !is_return(skb, cfg, p, seen, vtep) {
        return Ok(drop(D_NO_ENDPOINT));
    }
    Ok(to_client(skb, cfg, p))
}

/// Reverse-translates a reply from a backend on an IPVS node. Returns [`NEXT`] for an unknown flow. The rare and the
/// large parts are sibling functions, so that their stack frames do not add up.
#[inline(always)]
fn early_return(skb: Skb, cfg: &NodeCfg, p: &Packet, seen: Parsed, vtep: u32) -> i32 {
    let v = match seen {
        Parsed::Ports => {
            let Some(v) = REVERSE.get(&p.flow) else {
                return NEXT;
            };
            if !is_of_node(&p.flow, vtep) {
                return drop(D_SPOOF_MEMBER);
            }
            if reverse_entry::on_reply(v, p) {
                affinity::on_local_reply(p, v);
            }
            if !translate_back(skb, p, v) {
                return drop(D_CHECKSUM);
            }
            &*v
        }
        Parsed::Icmp => match icmp_error::from_backend(skb, p) {
            Some(v) if is_of_node(&p.flow, vtep) => v,
            Some(_) => return drop(D_SPOOF_MEMBER),
            None => return NEXT,
        },
        _ => return NEXT,
    };
    count(C_EARLY_RETURN);
    flow_counters::from_backend(skb, cfg, p);
    // This node translated the flow, so the client entered here.
    if v.flags & REV_HOST != 0 {
        return fib::to_host(skb);
    }
    if v.flags & REV_OUTSIDE != 0 {
        return fib::route(skb, p.kind(), &v.oaddr, &v.caddr, nat::pair(v.oport, v.cport));
    }
    deliver::plain(skb, cfg, v.ifindex, &v.cmac)
}

#[inline(never)]
fn translate_back(skb: Skb, p: &Packet, v: &RevVal) -> bool {
    deliver::translate_back(skb, p, v)
}

/// Whether the flow's source address belongs to member `vtep` in the flow's network.
#[inline(never)]
fn is_of_node(f: &Flow, vtep: u32) -> bool {
    match route_of(f.net_proto >> 8, &f.saddr) {
        Some(r) => r.kind == ROUTE_NODE && r.vtep == vtep,
        None => false,
    }
}

/// Handles an external client's ICMP error about a packet from backend `e`.
#[inline(never)]
fn early_error(skb: Skb, cfg: &NodeCfg, p: &Packet, vtep: u32, e: &EpAddrVal) -> i32 {
    let Some(s) = scratch() else { return SHOT };
    if !icmp_error::read_late(skb, p, vtep, s) {
        return drop(D_NO_TARGET);
    }
    s.to.addr = p.flow.daddr;
    s.to.port = 0;
    (s.to.ifindex, s.to.vni, s.to.mac) = (e.ifindex, e.vni, e.mac);
    match icmp_error::to_endpoint(skb, cfg, p) {
        NEXT => drop(D_NO_TARGET),
        verdict => verdict,
    }
}

/// Whether the endpoint accepts already translated packets on this destination port.
#[inline(never)]
fn is_early_target(p: &Packet) -> bool {
    let key = TargetKey {
        addr: p.flow.daddr,
        vni: p.flow.net_proto >> 8,
        port: p.flow.dport,
        proto: p.flow.net_proto as u16 & 0xff | TARGET_EARLY,
    };
    TARGETS.get_ptr(key).is_some() || port_ranges::leads_to(&p.flow.daddr, &p.flow)
}

/// Whether the packet is a reply from one of this node's published ports.
#[inline(always)]
fn is_return(skb: Skb, cfg: &NodeCfg, p: &Packet, seen: Parsed, vtep: u32) -> bool {
    match seen {
        Parsed::Ports => {
            let found = published_source(&p.flow) && reply_check::by_entry(skb, cfg, p, 0, vtep).unwrap_or(true);
            if found {
                count(C_OVERLAY_RETURN);
            }
            found
        }
        Parsed::Icmp => icmp_error::is_return(skb, p),
        _ => false,
    }
}

/// Delivers a reply to an external client or a local process.
#[inline(always)]
fn to_client(skb: Skb, cfg: &NodeCfg, p: &Packet) -> i32 {
    if !p.v6 && p.flow.saddr.w[3] == LOCALHOST {
        // The process connected from 127.0.0.1; the backend saw the node's address.
        if p.flow.daddr.w[3] != cfg.vtep {
            return drop(D_SPOOF_MEMBER);
        }
        return to_localhost(skb, p);
    }
    fib::route(
        skb,
        p.kind(),
        &p.flow.saddr,
        &p.flow.daddr,
        nat::pair(p.flow.sport, p.flow.dport),
    )
}

#[inline(never)]
fn to_localhost(skb: Skb, p: &Packet) -> i32 {
    let to = Flow {
        daddr: Addr::v4_word(LOCALHOST),
        ..p.flow
    };
    if !nat::rewrite(skb, p, &to) {
        return SHOT;
    }
    fib::to_host(skb)
}

/// The endpoint's entry in `targets` for the requested port.
#[inline(always)]
fn target(f: &Flow, addr: &Addr, port: u16) -> Option<&'static TargetVal> {
    let vni = f.net_proto >> 8;
    let key = TargetKey {
        addr: *addr,
        vni,
        port,
        proto: f.net_proto as u16 & 0xff,
    };
    if let Some(t) = TARGETS.get_ptr(key) {
        // SAFETY: as above.
        return Some(unsafe { &*t });
    }
    any_port(f, addr)
}

/// Looks up the wildcard port, which only a VIP and a range offer.
#[inline(never)]
fn any_port(f: &Flow, addr: &Addr) -> Option<&'static TargetVal> {
    let vni = f.net_proto >> 8;
    if route_of(vni, &f.daddr).is_none_or(|r| r.kind != ROUTE_VIP) && !port_ranges::leads_to(addr, f) {
        return None;
    }
    let t = TARGETS.get_ptr(TargetKey {
        addr: *addr,
        vni,
        port: 0,
        proto: 0,
    })?;
    // SAFETY: as above.
    Some(unsafe { &*t })
}

/// Handles an ICMP error about a packet from the backend.
#[inline(never)]
fn late_error(skb: Skb, cfg: &NodeCfg, p: &Packet, vtep: u32, e: &EpMacVal) -> i32 {
    let (Some(s), Some(mac)) = (scratch(), skb.dst_mac()) else {
        return SHOT;
    };
    if !icmp_error::read_late(skb, p, vtep, s) {
        return drop(D_NO_TARGET);
    }
    let addr = of_family(p.v6, e.addr4, &e.addr6);
    let Some(offer) = target(&s.arrived.flow, &addr, s.arrived.flow.dport) else {
        return drop(D_NO_TARGET);
    };
    (s.to.addr, s.to.port) = (addr, offer.tport);
    (s.to.ifindex, s.to.vni, s.to.mac) = (e.ifindex, p.flow.net_proto >> 8, mac);
    match icmp_error::to_endpoint(skb, cfg, p) {
        NEXT => drop(D_NO_TARGET),
        verdict => verdict,
    }
}

//! Handles packets from a task, at the ingress of its host side veth.

use ebpf_abi::{
    C_EP_OUTSIDE, C_EP_REPLY, C_EP_ROUTED, C_EP_SERVICE, CFG_EARLY, D_CHECKSUM, D_INTERNAL, D_MALFORMED, D_METADATA,
    D_NO_ENDPOINT, D_NO_ROUTE, D_NO_TARGET, D_NOT_IP, D_NOT_UNICAST, D_SPOOF, EP_BACKEND, EP_EXTRA, EP_INTERNAL,
    EXTRA_DESTINATION, EpAddrKey, EpCfg, EpExtraKey, NodeCfg, ROUTE_LOCAL, ROUTE_NODE, ROUTE_VIP, RouteVal,
};

use crate::{
    affinity,
    balance::{Origin, Picked, pick, published, vip_port, wildcard},
    counters::{count, drop},
    deliver, flow_counters,
    hooks::forward,
    icmp_answer, icmp_error,
    maps::{EP_BY_ADDR, EP_CONFIG, EP_EXTRA as EXTRA, REVERSE, config},
    neighbour,
    parse::{ARP, Packet, Parsed, UDP, parse, same},
    reverse_entry,
    reverse_nat::Client,
    routes::{in_pools, route_of},
    skb::{NEXT, SHOT, Skb, same_mac},
    tunnel_send,
};

/// 169.254.169.254 in the host's order.
const METADATA: u32 = 0xa9fe_a9fe;
/// UDP port pairs of a DHCP server's answers, in the host's order: 67 -> 68, 547 -> 546.
const DHCP_SERVER: u32 = 67 << 16 | 68;
const DHCPV6_SERVER: u32 = 547 << 16 | 546;

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let (Some(cfg), Some(ep)) = (config(), EP_CONFIG.get_ptr(skb.ifindex())) else {
        return drop(D_NO_ENDPOINT);
    };
    // SAFETY: an entry of a hash is freed after a grace period.
    let ep = unsafe { &*ep };
    // The veth may have another MAC than the task's gateway, so that the host routes nothing without this program.
    skb.accept();
    let mut p = Packet::default();
    let seen = parse(skb, ep.vni, &mut p);
    let Some(src) = skb.src_mac() else {
        return drop(D_MALFORMED);
    };
    if !same_mac(&src, &ep.mac) || skb.vlan_present() != 0 {
        return drop(D_SPOOF);
    }
    match seen {
        Parsed::NotIp if p.ethertype == ARP => return neighbour::arp(skb, cfg, ep),
        Parsed::NotIp => return drop(D_NOT_IP),
        Parsed::Bad => return drop(D_MALFORMED),
        Parsed::Icmp if p.v6 => {
            let mut kind = 0u8;
            if !skb.load(p.l4, &mut kind) {
                return drop(D_MALFORMED);
            }
            if matches!(kind, 133..=137) {
                return neighbour::discovery(skb, cfg, ep, &p, kind);
            }
        }
        _ => {}
    }
    if !owns(skb, ep, &p) {
        return foreign(ep, &p);
    }
    if let Some(verdict) = fenced(skb, &p, seen) {
        return verdict;
    }
    if ep.flags & EP_BACKEND != 0 {
        let way = match seen {
            Parsed::Ports => match REVERSE.get(&p.flow) {
                Some(v) => {
                    if reverse_entry::on_reply(v, &p) && v.vtep == 0 {
                        affinity::on_local_reply(&p, v);
                    }
                    if !deliver::translate_back(skb, &p, v) {
                        return drop(D_CHECKSUM);
                    }
                    Some(&*v)
                }
                None => None,
            },
            Parsed::Icmp => icmp_error::from_backend(skb, &p),
            _ => None,
        };
        if let Some(v) = way {
            count(C_EP_REPLY);
            if v.vtep == 0 {
                flow_counters::from_backend(skb, cfg, &p);
            }
            return deliver::send_back(skb, cfg, ep.vni, p.kind(), v);
        }
    }
    let svc = match route_of(ep.vni, &p.flow.daddr) {
        Some(r) if r.kind == ROUTE_VIP => {
            if seen != Parsed::Ports {
                return vip_control(skb, cfg, &p, seen);
            }
            match vip_port(&p.flow, ep.vni) {
                Some(s) => s,
                None => match wildcard(&p.flow, ep.vni) {
                    Some(s) => s,
                    None => return icmp_answer::refuse(skb, &p),
                },
            }
        }
        Some(r) => return inside(skb, cfg, ep, &p, seen, r),
        None => {
            if ep.flags & EP_INTERNAL != 0 {
                return drop(D_INTERNAL);
            }
            // The destination is a published port of this node, or is reached through the host's stack.
            p.flow.net_proto &= 0xff;
            match if seen == Parsed::Ports {
                published(&p.flow, ep.vni)
            } else {
                None
            } {
                Some(s) => s,
                None if in_pools(&p.flow.daddr) => {
                    // The host has routes to local tasks of every network. Passing this on would break network
                    // isolation.
                    count(D_NO_ROUTE);
                    return unreachable(skb, &p, seen);
                }
                None => {
                    count(C_EP_OUTSIDE);
                    return match seen {
                        Parsed::Icmp => icmp_error::to_service(skb, cfg, &p, 0),
                        _ => NEXT,
                    };
                }
            }
        }
    };
    match pick(&p, svc, Origin::Task(ep.vni)) {
        Picked::Backend(b) => {
            count(C_EP_SERVICE);
            let c = Client {
                vtep: 0,
                ifindex: skb.ifindex(),
                mac: [0; 3],
                flags: 0,
            };
            forward::<true>(skb, cfg, &p, svc, b, p.flow.saddr, c)
        }
        Picked::Nobody => icmp_answer::refuse(skb, &p),
        Picked::Verdict(verdict) => verdict,
    }
}

/// Whether the source is one of the endpoint's own addresses.
#[inline(always)]
fn owns(skb: Skb, ep: &EpCfg, p: &Packet) -> bool {
    let own = if p.v6 {
        same(&p.flow.saddr, &ep.addr6) && ep.addr6.w[0] | ep.addr6.w[1] | ep.addr6.w[2] | ep.addr6.w[3] != 0
    } else {
        p.flow.saddr.w[3] == ep.addr4 && ep.addr4 != 0
    };
    own || (ep.flags & EP_EXTRA != 0
        && EXTRA
            .get_ptr(EpExtraKey {
                addr: p.flow.saddr,
                ifindex: skb.ifindex(),
            })
            .is_some())
}

/// Drops a packet with a foreign source. Link-local traffic, such as multicast reports, is not counted.
#[inline(never)]
fn foreign(ep: &EpCfg, p: &Packet) -> i32 {
    let unspecified = p.flow.saddr.w[0] | p.flow.saddr.w[1] | p.flow.saddr.w[3] == 0;
    if p.v6 && (same(&p.flow.saddr, &ep.link6) || unspecified) {
        return SHOT;
    }
    drop(D_SPOOF)
}

/// Blocks destinations that must not leave the link, and the cloud's metadata address.
#[inline(always)]
fn fenced(skb: Skb, p: &Packet, seen: Parsed) -> Option<i32> {
    let ports = u32::from(u16::from_be(p.flow.sport)) << 16 | u32::from(u16::from_be(p.flow.dport));
    if seen == Parsed::Ports && p.proto() == UDP && (ports == DHCP_SERVER || ports == DHCPV6_SERVER) {
        return Some(drop(D_SPOOF));
    }
    if p.v6 {
        let w = u32::from_be(p.flow.daddr.w[0]);
        // ff00::/8, fe80::/10, and ::/96 with the unspecified and the loopback address.
        let low = p.flow.daddr.w[0] | p.flow.daddr.w[1] | p.flow.daddr.w[2] == 0;
        return (w >> 24 == 0xff || w >> 22 == 0xfe80 >> 6 || low).then(|| drop(D_NOT_UNICAST));
    }
    let w = u32::from_be(p.flow.daddr.w[3]);
    if w >> 16 == METADATA >> 16 && !is_opened(skb, p) {
        return Some(drop(if w == METADATA { D_METADATA } else { D_NOT_UNICAST }));
    }
    // 224.0.0.0/4, 240.0.0.0/4 with the broadcast address, 127.0.0.0/8, 0.0.0.0/8. Nodes without an IPv4 address
    // connect from 240.0.0.0/8.
    (w >> 29 == 7 && w >> 24 != 240 || w >> 24 == 127 || w >> 24 == 0).then(|| drop(D_NOT_UNICAST))
}

/// Whether the endpoint's service has opened the link-local destination.
#[inline(never)]
fn is_opened(skb: Skb, p: &Packet) -> bool {
    let key = EpExtraKey {
        addr: p.flow.daddr,
        ifindex: skb.ifindex() | EXTRA_DESTINATION,
    };
    EXTRA.get_ptr(key).is_some()
}

/// Forwards to an endpoint of the same network.
#[inline(always)]
fn inside(skb: Skb, cfg: &NodeCfg, ep: &EpCfg, p: &Packet, seen: Parsed, r: &RouteVal) -> i32 {
    match r.kind {
        ROUTE_NODE => {
            // This node holds the entries for backends on IPVS nodes.
            if cfg.flags & CFG_EARLY != 0 {
                reverse_entry::on_direct(p);
            }
            count(C_EP_ROUTED);
            tunnel_send::to_node_checked(skb, cfg, p, r.vtep, ep.vni, &r.mac)
        }
        ROUTE_LOCAL => {
            let Some(e) = EP_BY_ADDR.get_ptr(EpAddrKey {
                addr: p.flow.daddr,
                vni: ep.vni,
            }) else {
                count(D_NO_ENDPOINT);
                return unreachable(skb, p, seen);
            };
            // SAFETY: as above.
            let (ifindex, mac) = unsafe { ((*e).ifindex, (*e).mac) };
            reverse_entry::on_direct(p);
            count(C_EP_ROUTED);
            deliver::plain(skb, cfg, ifindex, &mac)
        }
        _ => {
            count(D_NO_ROUTE);
            unreachable(skb, p, seen)
        }
    }
}

/// Answers with ICMP "unreachable", unless the packet is itself an ICMP error (RFC 1122 3.2.2).
#[inline(always)]
fn unreachable(skb: Skb, p: &Packet, seen: Parsed) -> i32 {
    let mut kind = 0u8;
    if seen == Parsed::Icmp && (!skb.load(p.l4, &mut kind) || kind != if p.v6 { 128 } else { 8 }) {
        return SHOT;
    }
    icmp_answer::unreachable(skb, p)
}

/// Handles ICMP to a VIP: pings, and errors about its replies.
#[inline(always)]
fn vip_control(skb: Skb, cfg: &NodeCfg, p: &Packet, seen: Parsed) -> i32 {
    let mut kind = 0u8;
    if seen != Parsed::Icmp || !skb.load(p.l4, &mut kind) {
        return drop(p.why_no_ports());
    }
    if kind == if p.v6 { 128 } else { 8 } {
        return icmp_answer::echo(skb, p);
    }
    match icmp_error::to_service(skb, cfg, p, p.flow.net_proto >> 8) {
        NEXT => drop(D_NO_TARGET),
        verdict => verdict,
    }
}

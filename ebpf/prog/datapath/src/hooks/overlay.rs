//! Handles packets from other nodes, at the ingress of the external VXLAN device.
//!
//! The inner destination MAC tells the kinds of packets apart:
//!
//! - An endpoint's MAC marks a request that the sender has balanced to that backend. It still has the
//!   service's address, which this node translates (*late* translation).
//! - This node's MAC marks traffic between tasks, a reply to one of this node's clients, or a request that a
//!   node with IPVS has translated already (*early* translation).
//! - Two further kinds of MACs mark packets to and from a [`gateway`].
//!
//! `vtep` is the tunnel address of the sending node. An `i32` result is a tc verdict.

use ebpf_abi::{
    Addr, C_EARLY_RETURN, C_OVERLAY_EARLY, C_OVERLAY_PLAIN, C_OVERLAY_RETURN, C_OVERLAY_SERVICE, CFG_EARLY, D_CHECKSUM,
    D_MALFORMED, D_NO_TARGET, D_SPOOF_MEMBER, EpAddrKey, EpAddrVal, EpMacKey, EpMacVal, Flow, NodeCfg, REV_HOST,
    REV_OUTSIDE, ROUTE_NODE, ROUTE_VIP, RevVal, TARGET_EARLY, TargetKey, TargetVal, options::MASQUERADE,
};

use crate::{
    affinity,
    balance::has_published_source,
    counters::{count, drop_packet},
    deliver, detour, direct_nat,
    direct_tunnel::Sender,
    fib, flow_counters, gateway, groups, icmp_error, kept_ports,
    maps::{EP_BY_ADDR, EP_BY_MAC, REVERSE, TARGETS, Target, config},
    member_check, mss, nat,
    parse::{Packet, Parsed, addr_of_family, parse},
    port_ranges, proxy_ports, reply_check, reverse_entry,
    reverse_nat::Client,
    routes::route_of,
    scratch::scratch,
    skb::{NEXT, SHOT, Skb, same_mac},
};

/// 127.0.0.1 as on the wire.
const LOCALHOST: u32 = u32::from_ne_bytes([127, 0, 0, 1]);

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return SHOT };
    let sender = match member_check::sender(skb, cfg) {
        Ok(sender) => sender,
        Err(reason) => {
            let mut sender = Sender { vni: 0, vtep: 0 };
            if !detour::restore_from_tunnel(skb, &mut sender) {
                return drop_packet(reason);
            }
            sender
        }
    };
    handle_inner_packet(skb, cfg, sender.vni, sender.vtep, &mut Packet::default())
}

/// Handles a decapsulated packet that member `vtep` sent into network `vni`. Overwrites `packet`, which saves stack.
#[inline(always)]
pub(super) fn handle_inner_packet(skb: Skb, cfg: &NodeCfg, vni: u32, vtep: u32, packet: &mut Packet) -> i32 {
    *packet = Packet::default();
    let parsed = parse(skb, vni, packet);
    if matches!(parsed, Parsed::Truncated | Parsed::NotIp) {
        return drop_packet(D_MALFORMED);
    }
    let Some(dst_mac) = skb.dst_mac() else {
        return drop_packet(D_MALFORMED);
    };

    let mut flags = REV_OUTSIDE;
    let target = if same_mac(&dst_mac, &cfg.mac) {
        if let Some(verdict) = groups::carry(skb, packet, vni) {
            return verdict;
        }
        if packet.is_reordered && needs_ports(cfg, packet, vtep) {
            return detour::start_disguised(skb, cfg, packet, vtep);
        }
        let endpoint = match to_this_node(skb, cfg, packet, parsed, vtep) {
            Ok(verdict) => return verdict,
            Err(endpoint) => endpoint,
        };
        match parsed {
            Parsed::Ports
                if accepts_translated_requests(packet)
                    || proxy_ports::admits(&packet.flow, &packet.flow.daddr, packet.flow.dport)
                    || gateway::admits_translated_request(skb, packet) => {}
            Parsed::Icmp => return handle_early_error(skb, cfg, packet, vtep, endpoint),
            _ => return drop_packet(packet.no_ports_drop_reason()),
        }
        count(C_OVERLAY_EARLY);
        Target {
            addr: packet.flow.daddr,
            port: 0,
            ifindex: endpoint.ifindex,
            vni,
            mac: endpoint.mac,
        }
    } else {
        let Some(endpoint) = EP_BY_MAC.get_ptr(EpMacKey {
            vni,
            mac: dst_mac,
            pad: 0,
        }) else {
            return gateway::receive_from_tunnel(skb, cfg, packet);
        };
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        let endpoint = unsafe { &*endpoint };
        if packet.is_reordered {
            return detour::start_disguised(skb, cfg, packet, vtep);
        }
        match parsed {
            Parsed::Ports => {}
            Parsed::Icmp => return handle_late_error(skb, cfg, packet, vtep, endpoint),
            _ => return drop_packet(packet.no_ports_drop_reason()),
        }
        let addr = addr_of_family(packet.v6, endpoint.addr4, &endpoint.addr6);
        let Some(port_mapping) = find_target(&packet.flow, &addr, packet.flow.dport) else {
            return drop_packet(D_NO_TARGET);
        };
        count(C_OVERLAY_SERVICE);
        flags |= port_mapping.flags & MASQUERADE;
        let port = if kept_ports::is_kept(port_mapping, &packet.flow) {
            kept_ports::prepare_choice(packet, vtep, endpoint.addr4, &endpoint.addr6, vni);
            kept_ports::choose_kept_port(skb.raw(), port_mapping.tport.into()) as u16
        } else {
            port_mapping.tport
        };
        Target {
            addr,
            port,
            ifindex: endpoint.ifindex,
            vni,
            mac: dst_mac,
        }
    };

    // A service packet. Either it names its backend by MAC and still has the service's address, or it is already
    // translated.
    let client = Client {
        vtep,
        ifindex: 0,
        mac: [0; 3],
        flags,
    };
    deliver::to_backend(skb, cfg, packet, &target, packet.flow.saddr, client)
}

/// Whether a fragment for this node's MAC may belong to a translated flow. Those between two tasks pass in any order.
#[inline(always)]
fn needs_ports(cfg: &NodeCfg, packet: &Packet, vtep: u32) -> bool {
    cfg.flags & CFG_EARLY != 0 || !is_from_node(&packet.flow, vtep)
}

/// Handles traffic between tasks, and replies to this node's clients. Returns `Err` with the endpoint for an external
/// client's packet that an IPVS node has translated.
#[inline(always)]
fn to_this_node(
    skb: Skb,
    cfg: &NodeCfg,
    packet: &Packet,
    parsed: Parsed,
    vtep: u32,
) -> Result<i32, &'static EpAddrVal> {
    let vni = packet.flow.vni();
    let has_ipvs_nodes = cfg.flags & CFG_EARLY != 0;
    // A SYN starts a new flow, so it cannot be a reply in an older one.
    if has_ipvs_nodes && !packet.syn {
        let verdict = handle_early_reply(skb, cfg, packet, parsed, vtep);
        if verdict != NEXT {
            return Ok(verdict);
        }
    }

    // Addresses never overlap within a cluster, so one lookup under network 0 finds the endpoint and its network.
    let endpoint = EP_BY_ADDR.get_ptr(EpAddrKey {
        addr: packet.flow.daddr,
        vni: 0,
    });
    if let Some(endpoint) = endpoint {
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        let endpoint = unsafe { &*endpoint };
        // A source within the network must be a task of the sender, or a VIP whose backend runs there.
        let is_from_outside = endpoint.vni == vni && {
            match route_of(vni, &packet.flow.saddr) {
                Some(route) => {
                    if route.kind == ROUTE_NODE && route.vtep == vtep {
                        if !direct_nat::translate(skb, packet, parsed, vtep) {
                            return Ok(SHOT);
                        }
                    } else if route.kind != ROUTE_VIP || !reply_check::admits_vip(skb, cfg, packet, parsed, vtep) {
                        return Ok(drop_packet(D_SPOOF_MEMBER));
                    }
                    count(C_OVERLAY_PLAIN);
                    return Ok(deliver::to_endpoint(skb, cfg, endpoint.ifindex, &endpoint.mac));
                }
                None => true,
            }
        };

        if is_from_published_port(skb, cfg, packet, parsed, vtep) {
            return Ok(deliver::to_endpoint(skb, cfg, endpoint.ifindex, &endpoint.mac));
        }
        return if has_ipvs_nodes && is_from_outside {
            Err(endpoint)
        } else {
            Ok(drop_packet(D_SPOOF_MEMBER))
        };
    }

    if !is_from_published_port(skb, cfg, packet, parsed, vtep) {
        return Ok(gateway::return_reply(skb, cfg, packet, parsed, vtep));
    }
    mss::clamp_reply(skb, packet);
    Ok(deliver_to_client(skb, cfg, packet))
}

/// Reverse-translates a reply from a backend on an IPVS node. Returns [`NEXT`] for an unknown flow. The rare and the
/// large parts are sibling functions, so that their stack frames do not add up.
#[inline(always)]
fn handle_early_reply(skb: Skb, cfg: &NodeCfg, packet: &Packet, parsed: Parsed, vtep: u32) -> i32 {
    let reverse = match parsed {
        Parsed::Ports => {
            let Some(reverse) = REVERSE.get(&packet.flow) else {
                return NEXT;
            };
            if !is_from_node(&packet.flow, vtep) {
                return drop_packet(D_SPOOF_MEMBER);
            }
            let has_changed = reverse_entry::on_reply(reverse, packet);
            // SAFETY: the rest of a reply's path changes no entry of `reverse`.
            let reverse = unsafe { reverse_entry::read_in_place(reverse) };
            if has_changed {
                affinity::on_local_reply(packet, reverse);
            }
            if !translate_back_out_of_line(skb, packet, reverse) {
                return drop_packet(D_CHECKSUM);
            }
            reverse
        }
        Parsed::Icmp => match icmp_error::from_backend(skb, packet) {
            Some(reverse) if is_from_node(&packet.flow, vtep) => reverse,
            Some(_) => return drop_packet(D_SPOOF_MEMBER),
            None => return NEXT,
        },
        _ => return NEXT,
    };

    count(C_EARLY_RETURN);
    flow_counters::from_backend(skb, cfg, packet);
    mss::clamp_reply(skb, packet);
    // This node translated the flow, so the client entered here.
    if reverse.flags & REV_HOST != 0 {
        return fib::to_host(skb);
    }
    if reverse.flags & REV_OUTSIDE != 0 {
        return fib::route(
            skb,
            packet.proto_and_family(),
            &reverse.oaddr,
            &reverse.caddr,
            nat::pack_ports(reverse.oport, reverse.cport),
        );
    }
    deliver::to_endpoint(skb, cfg, reverse.ifindex, &reverse.cmac)
}

#[inline(never)]
fn translate_back_out_of_line(skb: Skb, packet: &Packet, reverse: &RevVal) -> bool {
    deliver::translate_back(skb, packet, reverse)
}

/// Whether the flow's source address belongs to member `vtep` in the flow's network.
#[inline(never)]
fn is_from_node(flow: &Flow, vtep: u32) -> bool {
    match route_of(flow.vni(), &flow.saddr) {
        Some(route) => route.kind == ROUTE_NODE && route.vtep == vtep,
        None => false,
    }
}

/// Handles an external client's ICMP error about a packet from backend `endpoint`.
#[inline(never)]
fn handle_early_error(skb: Skb, cfg: &NodeCfg, packet: &Packet, vtep: u32, endpoint: &EpAddrVal) -> i32 {
    // SAFETY: the last use comes before `to_endpoint` borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return SHOT;
    };
    if !icmp_error::read_error_from_tunnel(skb, packet, vtep, scratch) {
        return drop_packet(D_NO_TARGET);
    }

    scratch.recipient.addr = packet.flow.daddr;
    scratch.recipient.port = 0;
    (scratch.recipient.ifindex, scratch.recipient.vni, scratch.recipient.mac) =
        (endpoint.ifindex, endpoint.vni, endpoint.mac);
    match icmp_error::to_endpoint(skb, cfg, packet) {
        NEXT => drop_packet(D_NO_TARGET),
        verdict => verdict,
    }
}

/// Whether the endpoint accepts already translated packets on this destination port.
#[inline(never)]
fn accepts_translated_requests(packet: &Packet) -> bool {
    let key = TargetKey {
        addr: packet.flow.daddr,
        vni: packet.flow.vni(),
        port: packet.flow.dport,
        proto: packet.flow.net_proto as u16 & 0xff | TARGET_EARLY,
    };
    TARGETS.get_ptr(key).is_some() || port_ranges::leads_to(&packet.flow.daddr, &packet.flow)
}

/// Whether the packet is a reply from one of this node's published ports.
#[inline(always)]
fn is_from_published_port(skb: Skb, cfg: &NodeCfg, packet: &Packet, parsed: Parsed, vtep: u32) -> bool {
    match parsed {
        Parsed::Ports => {
            let found = has_published_source(&packet.flow)
                && reply_check::check_by_affinity(skb, cfg, packet, 0, vtep).unwrap_or(true);
            if found {
                count(C_OVERLAY_RETURN);
            }
            found
        }
        Parsed::Icmp => icmp_error::is_from_published_port(skb, packet),
        _ => false,
    }
}

/// Delivers a reply to an external client or a local process.
#[inline(always)]
fn deliver_to_client(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> i32 {
    if !packet.v6 && packet.flow.saddr.w[3] == LOCALHOST {
        // The process connected from 127.0.0.1; the backend saw the node's address.
        if packet.flow.daddr.w[3] != cfg.vtep {
            return drop_packet(D_SPOOF_MEMBER);
        }
        return deliver_to_localhost(skb, packet);
    }
    fib::route(
        skb,
        packet.proto_and_family(),
        &packet.flow.saddr,
        &packet.flow.daddr,
        nat::pack_ports(packet.flow.sport, packet.flow.dport),
    )
}

#[inline(never)]
fn deliver_to_localhost(skb: Skb, packet: &Packet) -> i32 {
    let translated = Flow {
        daddr: Addr::v4_word(LOCALHOST),
        ..packet.flow
    };
    if !nat::rewrite(skb, packet, &translated) {
        return SHOT;
    }
    fib::to_host(skb)
}

/// The endpoint's entry in `targets` for the requested port.
#[inline(always)]
fn find_target(flow: &Flow, addr: &Addr, port: u16) -> Option<&'static TargetVal> {
    let vni = flow.vni();
    let key = TargetKey {
        addr: *addr,
        vni,
        port,
        proto: flow.net_proto as u16 & 0xff,
    };
    if let Some(target) = TARGETS.get_ptr(key) {
        // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
        return Some(unsafe { &*target });
    }
    find_target_of_wildcard_port(flow, addr)
}

/// Looks up the wildcard port, which only a VIP and a range offer.
#[inline(never)]
fn find_target_of_wildcard_port(flow: &Flow, addr: &Addr) -> Option<&'static TargetVal> {
    let vni = flow.vni();
    if route_of(vni, &flow.daddr).is_none_or(|route| route.kind != ROUTE_VIP) && !port_ranges::leads_to(addr, flow) {
        return None;
    }
    let target = TARGETS.get_ptr(TargetKey {
        addr: *addr,
        vni,
        port: 0,
        proto: 0,
    })?;
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    Some(unsafe { &*target })
}

/// Handles an ICMP error about a packet from the backend.
#[inline(never)]
fn handle_late_error(skb: Skb, cfg: &NodeCfg, packet: &Packet, vtep: u32, endpoint: &EpMacVal) -> i32 {
    // SAFETY: the last use comes before `to_endpoint` borrows the scratch.
    let (Some(scratch), Some(mac)) = (unsafe { scratch() }, skb.dst_mac()) else {
        return SHOT;
    };
    if !icmp_error::read_error_from_tunnel(skb, packet, vtep, scratch) {
        return drop_packet(D_NO_TARGET);
    }

    let addr = addr_of_family(packet.v6, endpoint.addr4, &endpoint.addr6);
    let Some(port_mapping) = find_target(&scratch.arrived.flow, &addr, scratch.arrived.flow.dport) else {
        return drop_packet(D_NO_TARGET);
    };
    scratch.recipient.addr = addr;
    scratch.recipient.port = kept_ports::first_port_for_error(port_mapping, &scratch.arrived.flow);
    (scratch.recipient.ifindex, scratch.recipient.vni, scratch.recipient.mac) =
        (endpoint.ifindex, packet.flow.vni(), mac);
    match icmp_error::to_endpoint(skb, cfg, packet) {
        NEXT => drop_packet(D_NO_TARGET),
        verdict => verdict,
    }
}

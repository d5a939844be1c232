//! Handles packets from a task, at the ingress of its host side veth.
//!
//! A *task* is a container or process, and its *endpoint* is its interface on an overlay network. Tasks are
//! not trusted, so the hook first checks the packet's source and destination. The packet is then a backend's
//! reply, a request to a service at its virtual IP (VIP) or a published port, traffic to another endpoint, or
//! traffic to the outside. An `i32` result is a tc verdict.

use ebpf_abi::{
    C_EP_OUTSIDE, C_EP_REPLY, C_EP_ROUTED, C_EP_SERVICE, C_NO_WAY_OUT, CFG_EARLY, D_CHECKSUM, D_INTERNAL, D_MALFORMED,
    D_METADATA, D_NO_ENDPOINT, D_NO_ROUTE, D_NO_TARGET, D_NOT_GATEWAY, D_NOT_IP, D_NOT_UNICAST, D_SPOOF, EP_BACKEND,
    EP_EGRESS, EP_EXTRA, EP_INTERNAL, EP_METADATA_CLOSED, EXTRA_DESTINATION, EpAddrKey, EpCfg, EpExtraKey, NodeCfg,
    ROUTE_LOCAL, ROUTE_NODE, ROUTE_VIP, RouteVal,
    gateway::kind,
    metadata::{ALIBABA, is_metadata},
};

use crate::{
    affinity,
    balance::{Origin, Picked, find_published_port, find_vip_port, find_vip_wildcard, pick_backend},
    counters::{count, drop_packet},
    deliver, detour, direct_nat, egress, flow_counters, gateway, groups,
    hooks::forward,
    host_socket, icmp_answer, icmp_error,
    maps::{EP_BY_ADDR, EP_CONFIG, EP_EXTRA as EXTRA, REVERSE, config},
    masqueraded, mss, neighbour,
    parse::{ARP, Packet, Parsed, TCP, UDP, parse, same_addr},
    proxy_ports, reverse_entry,
    reverse_nat::Client,
    routes::{in_pools, route_of},
    skb::{NEXT, SHOT, Skb, same_mac},
    tunnel_send, wire,
};

/// 169.254.169.254 in the host's order.
const METADATA: u32 = 0xa9fe_a9fe;
/// UDP port pairs of a DHCP server's answers, in the host's order: 67 -> 68, 547 -> 546.
const DHCP_SERVER: u32 = 67 << 16 | 68;
const DHCPV6_SERVER: u32 = 547 << 16 | 546;

#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let (Some(cfg), Some(endpoint)) = (config(), EP_CONFIG.get_ptr(skb.ifindex())) else {
        return drop_packet(D_NO_ENDPOINT);
    };
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    let endpoint = unsafe { &*endpoint };
    // The veth may have another MAC than the task's gateway, so that the host routes nothing without this program.
    skb.accept();

    let mut packet = Packet::default();
    let parsed = parse(skb, endpoint.vni, &mut packet);
    let Some(source_mac) = skb.src_mac() else {
        return drop_packet(D_MALFORMED);
    };
    if !same_mac(&source_mac, &endpoint.mac) || skb.vlan_present() != 0 {
        return drop_packet(D_SPOOF);
    }

    match parsed {
        Parsed::NotIp if packet.ethertype == ARP => return neighbour::arp(skb, cfg, endpoint),
        Parsed::NotIp => return drop_packet(D_NOT_IP),
        Parsed::Truncated => return drop_packet(D_MALFORMED),
        Parsed::Icmp if packet.v6 => {
            let mut icmp_type = 0u8;
            if !skb.load(packet.l4, &mut icmp_type) {
                return drop_packet(D_MALFORMED);
            }
            if matches!(icmp_type, wire::ND_ROUTER_SOLICITATION..=wire::ND_REDIRECT) {
                return neighbour::discovery(skb, cfg, endpoint, &packet, icmp_type);
            }
        }
        _ => {}
    }

    if let Some(verdict) = groups::carry(skb, &packet, multicast::FROM_TASK) {
        return verdict;
    }

    if !has_own_source(skb, endpoint, &packet) {
        match gateway::route_foreign_source(skb, &packet) {
            // A gateway's packet to a VIP is balanced like any other.
            Some(to) if to.kind == kind::SUBNET => gateway::remember_client(skb, &packet),
            Some(to) => return gateway::send(skb, cfg, &packet, to),
            None => return drop_foreign_source(endpoint, &packet),
        }
    }
    if let Some(verdict) = drop_if_forbidden(skb, &packet, parsed) {
        return verdict;
    }
    if packet.is_reordered {
        return detour::start_disguised(skb, cfg, &packet, 0);
    }

    // A backend's reply gets the service's address back, and returns the way that the request came.
    if endpoint.flags & EP_BACKEND != 0 {
        let reverse = match parsed {
            Parsed::Ports => match REVERSE.get(&packet.flow) {
                Some(entry) => {
                    let has_changed = reverse_entry::on_reply(entry, &packet);
                    // SAFETY: the rest of a reply's path changes no entry of `reverse`.
                    let entry = unsafe { reverse_entry::read_in_place(entry) };
                    if has_changed && entry.vtep == 0 {
                        affinity::on_local_reply(&packet, entry);
                    }
                    if !deliver::translate_back(skb, &packet, entry) {
                        return drop_packet(D_CHECKSUM);
                    }
                    Some(entry)
                }
                None => None,
            },
            Parsed::Icmp => icmp_error::from_backend(skb, &packet),
            _ => None,
        };
        if let Some(entry) = reverse {
            count(C_EP_REPLY);
            if entry.vtep == 0 {
                flow_counters::from_backend(skb, cfg, &packet);
                mss::clamp_reply(skb, &packet);
            }
            return deliver::send_back(skb, cfg, endpoint.vni, packet.proto_and_family(), entry);
        }
    }

    // Find the service that the packet is for. All other traffic returns from within this match.
    let service = match route_of(endpoint.vni, &packet.flow.daddr) {
        Some(route) if route.kind == ROUTE_VIP => {
            if parsed != Parsed::Ports {
                return handle_icmp_to_vip(skb, cfg, &packet, parsed);
            }
            match find_vip_port(&packet.flow, endpoint.vni) {
                Some(service) => service,
                None => match find_vip_wildcard(&packet.flow, endpoint.vni) {
                    Some(service) => service,
                    None => return icmp_answer::refuse(skb, &packet),
                },
            }
        }
        Some(route) => return forward_in_network(skb, cfg, endpoint, &packet, parsed, route),
        None => {
            if endpoint.flags & EP_METADATA_CLOSED != 0
                && is_to_metadata(&packet, endpoint.flags)
                && !is_opened_link_local(skb, &packet, parsed)
            {
                return drop_packet(D_METADATA);
            }

            // A service's way out wins over the task's own routes.
            let is_restricted = endpoint.flags & EP_EGRESS != 0 && egress::leaves_cluster(skb, &packet);
            if is_restricted || gateway::has_next_hop(skb) {
                let next_hop = if is_restricted {
                    egress::find_way_out(skb, &packet)
                } else {
                    gateway::find_next_hop(skb, &packet)
                };
                return match next_hop {
                    Some(to) if to.kind == kind::EXIT => {
                        count(C_EP_OUTSIDE);
                        skb.set_mark(ebpf_abi::MARK_EGRESS);
                        masqueraded::note_request(&packet);
                        NEXT
                    }
                    Some(to) => gateway::send(skb, cfg, &packet, to),
                    None if is_restricted => refuse_without_way_out(skb, &packet, parsed),
                    None => drop_packet(D_NOT_GATEWAY),
                };
            }

            if endpoint.flags & EP_INTERNAL != 0 {
                return if parsed == Parsed::Ports && answers_host(skb, &packet) {
                    NEXT
                } else {
                    drop_packet(D_INTERNAL)
                };
            }
            // The destination is a published port of this node or a port for the HTTPS proxy, or is reached
            // through the host's stack. Those ports are keyed without a network, so the VNI is cleared.
            packet.flow.net_proto &= 0xff;
            let published_service = if parsed == Parsed::Ports {
                find_published_port(&packet.flow, endpoint.vni)
            } else {
                None
            };
            match published_service {
                Some(service) if proxy_ports::is_usable_by(service, endpoint) => service,
                _ if in_pools(&packet.flow.daddr) => {
                    // The host has routes to local tasks of every network. Passing this on would break network
                    // isolation.
                    count(D_NO_ROUTE);
                    return answer_unreachable(skb, &packet, parsed);
                }
                _ => {
                    count(C_EP_OUTSIDE);
                    masqueraded::note_request(&packet);
                    return match parsed {
                        Parsed::Icmp => icmp_error::to_service(skb, cfg, &packet, 0),
                        _ => NEXT,
                    };
                }
            }
        }
    };

    match pick_backend(&packet, service, Origin::Task(endpoint.vni)) {
        Picked::Backend(backend) => {
            count(C_EP_SERVICE);
            let client = Client {
                vtep: 0,
                ifindex: skb.ifindex(),
                mac: [0; 3],
                flags: 0,
            };
            forward::<true>(skb, cfg, &packet, service, backend, packet.flow.saddr, client)
        }
        Picked::NoBackend => icmp_answer::refuse(skb, &packet),
        Picked::Verdict(verdict) => verdict,
    }
}

/// Whether the packet continues a connection of one of the host's own sockets.
///
/// Only the host can have opened it, since a task on an internal network reaches no listener there.
#[inline(always)]
fn answers_host(skb: Skb, packet: &Packet) -> bool {
    match packet.proto() {
        // A SYN could turn a socket in TIME_WAIT into a new connection.
        TCP => !packet.syn && host_socket::is_connected::<TCP>(skb, &packet.flow, packet.v6),
        UDP => host_socket::is_connected::<UDP>(skb, &packet.flow, packet.v6),
        _ => false,
    }
}

/// Whether the source is one of the endpoint's own addresses.
#[inline(always)]
fn has_own_source(skb: Skb, endpoint: &EpCfg, packet: &Packet) -> bool {
    let is_primary = if packet.v6 {
        same_addr(&packet.flow.saddr, &endpoint.addr6)
            && endpoint.addr6.w[0] | endpoint.addr6.w[1] | endpoint.addr6.w[2] | endpoint.addr6.w[3] != 0
    } else {
        packet.flow.saddr.w[3] == endpoint.addr4 && endpoint.addr4 != 0
    };
    is_primary
        || (endpoint.flags & EP_EXTRA != 0
            && EXTRA
                .get_ptr(EpExtraKey {
                    addr: packet.flow.saddr,
                    ifindex: skb.ifindex(),
                })
                .is_some())
}

/// Drops a packet with a foreign source. Link-local traffic, such as multicast reports, is not counted.
#[inline(never)]
fn drop_foreign_source(endpoint: &EpCfg, packet: &Packet) -> i32 {
    let unspecified = packet.flow.saddr.w[0] | packet.flow.saddr.w[1] | packet.flow.saddr.w[3] == 0;
    if packet.v6 && (same_addr(&packet.flow.saddr, &endpoint.link6) || unspecified) {
        return SHOT;
    }
    drop_packet(D_SPOOF)
}

/// Drops what a task must not send: DHCP answers, packets to destinations that must not leave the link, and
/// packets to the cloud's metadata address. Returns `None` if the packet may pass.
#[inline(always)]
fn drop_if_forbidden(skb: Skb, packet: &Packet, parsed: Parsed) -> Option<i32> {
    let ports = u32::from(u16::from_be(packet.flow.sport)) << 16 | u32::from(u16::from_be(packet.flow.dport));
    if parsed == Parsed::Ports && packet.proto() == UDP && (ports == DHCP_SERVER || ports == DHCPV6_SERVER) {
        return Some(drop_packet(D_SPOOF));
    }

    if packet.v6 {
        let destination = u32::from_be(packet.flow.daddr.w[0]);
        // ff00::/8, fe80::/10, and ::/96 with the unspecified and the loopback address.
        let has_zero_prefix = packet.flow.daddr.w[0] | packet.flow.daddr.w[1] | packet.flow.daddr.w[2] == 0;
        return (destination >> 24 == 0xff || destination >> 22 == 0xfe80 >> 6 || has_zero_prefix)
            .then(|| drop_packet(D_NOT_UNICAST));
    }

    // A task's kernel reports each group that it joins. No node needs that, and it is no loss to count.
    if packet.proto() == packet::IGMP.into() {
        return Some(SHOT);
    }

    let destination = u32::from_be(packet.flow.daddr.w[3]);
    if destination >> 16 == METADATA >> 16 && !is_opened_link_local(skb, packet, parsed) {
        return Some(drop_packet(if destination == METADATA {
            D_METADATA
        } else {
            D_NOT_UNICAST
        }));
    }

    // 224.0.0.0/4, 240.0.0.0/4 with the broadcast address, 127.0.0.0/8, 0.0.0.0/8. Nodes without an IPv4 address
    // connect from 240.0.0.0/8.
    (destination >> 29 == 7 && destination >> 24 != 240 || destination >> 24 == 127 || destination >> 24 == 0)
        .then(|| drop_packet(D_NOT_UNICAST))
}

/// Whether the destination is a cloud's metadata address outside 169.254.0.0/16. In the subnet of a network, it is an
/// ordinary one.
#[inline(never)]
fn is_to_metadata(packet: &Packet, endpoint_flags: u16) -> bool {
    let is_known = if packet.v6 {
        is_metadata(&packet.flow.daddr)
    } else {
        packet.flow.daddr.w[3] == ALIBABA.to_be() && endpoint_flags & ebpf_abi::EP_ALIBABA_CLOSED != 0
    };
    is_known && !in_pools(&packet.flow.daddr)
}

/// Whether the endpoint's service has opened the link-local destination, or the packet is a query to a DNS server
/// of the endpoint.
#[inline(never)]
fn is_opened_link_local(skb: Skb, packet: &Packet, parsed: Parsed) -> bool {
    const DNS_PORT: u16 = 53;

    let mut key = EpExtraKey {
        addr: packet.flow.daddr,
        ifindex: skb.ifindex() | EXTRA_DESTINATION,
    };
    if EXTRA.get_ptr(&key).is_some() {
        return true;
    }

    key.ifindex |= ebpf_abi::EXTRA_DNS_ONLY;
    parsed == Parsed::Ports && packet.flow.dport == DNS_PORT.to_be() && EXTRA.get_ptr(&key).is_some()
}

/// Forwards to an endpoint of the same network.
#[inline(always)]
fn forward_in_network(
    skb: Skb,
    cfg: &NodeCfg,
    endpoint: &EpCfg,
    packet: &Packet,
    parsed: Parsed,
    route: &RouteVal,
) -> i32 {
    match route.kind {
        ROUTE_NODE => {
            // This node holds the entries for backends on IPVS nodes. The error for an oversized packet must quote
            // the client's own port.
            if cfg.flags & CFG_EARLY != 0
                && !tunnel_send::too_big(skb, cfg, packet)
                && !direct_nat::translate(skb, packet, parsed, 0)
            {
                return SHOT;
            }
            count(C_EP_ROUTED);
            tunnel_send::to_node_checked(skb, cfg, packet, route.vtep, endpoint.vni, &route.mac)
        }
        ROUTE_LOCAL => {
            let Some(peer) = EP_BY_ADDR.get_ptr(EpAddrKey {
                addr: packet.flow.daddr,
                vni: endpoint.vni,
            }) else {
                count(D_NO_ENDPOINT);
                return answer_unreachable(skb, packet, parsed);
            };
            // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
            let (ifindex, mac) = unsafe { ((*peer).ifindex, (*peer).mac) };
            if !direct_nat::translate(skb, packet, parsed, 0) {
                return SHOT;
            }
            count(C_EP_ROUTED);
            deliver::to_endpoint(skb, cfg, ifindex, &mac)
        }
        _ => {
            count(D_NO_ROUTE);
            answer_unreachable(skb, packet, parsed)
        }
    }
}

#[inline(always)]
fn answer_unreachable(skb: Skb, packet: &Packet, parsed: Parsed) -> i32 {
    if !may_get_error(skb, packet, parsed) {
        return SHOT;
    }
    icmp_answer::unreachable(skb, packet)
}

/// Refuses a new flow. An open TCP connection only loses the segment, since its way out may return in a moment.
#[inline(always)]
fn refuse_without_way_out(skb: Skb, packet: &Packet, parsed: Parsed) -> i32 {
    count(C_NO_WAY_OUT);
    if packet.proto() == TCP {
        return if packet.syn { egress::reset(skb, packet) } else { SHOT };
    }
    if !may_get_error(skb, packet, parsed) {
        return SHOT;
    }
    icmp_answer::port_unreachable(skb, packet)
}

/// Of ICMP packets, only echo requests get an error. An error never gets one (RFC 1122 3.2.2).
#[inline(always)]
fn may_get_error(skb: Skb, packet: &Packet, parsed: Parsed) -> bool {
    let mut icmp_type = 0u8;
    parsed != Parsed::Icmp || (skb.load(packet.l4, &mut icmp_type) && icmp_type == echo_request_type(packet.v6))
}

#[inline(always)]
fn echo_request_type(v6: bool) -> u8 {
    if v6 {
        wire::ICMPV6_ECHO_REQUEST
    } else {
        wire::ICMP_ECHO_REQUEST
    }
}

/// Handles ICMP to a VIP: pings, and errors about its replies.
#[inline(always)]
fn handle_icmp_to_vip(skb: Skb, cfg: &NodeCfg, packet: &Packet, parsed: Parsed) -> i32 {
    let mut icmp_type = 0u8;
    if parsed != Parsed::Icmp || !skb.load(packet.l4, &mut icmp_type) {
        return drop_packet(packet.no_ports_drop_reason());
    }
    if icmp_type == echo_request_type(packet.v6) {
        return icmp_answer::echo(skb, packet);
    }
    match icmp_error::to_service(skb, cfg, packet, packet.flow.vni()) {
        NEXT => drop_packet(D_NO_TARGET),
        verdict => verdict,
    }
}

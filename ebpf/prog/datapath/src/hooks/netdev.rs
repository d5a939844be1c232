//! Handles external clients and other nodes' VXLAN, at the ingress of a host device.
//!
//! The hook sees all traffic that reaches the host. It takes tunnel packets, packets to published ports and
//! ICMP errors about them, and leaves the rest to the host with the verdict [`NEXT`].

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{CFG_DIRECT, D_NOT_MEMBER, D_SPOOF_WIRE, NodeCfg, REV_OUTSIDE, underlay::CFG_VPN_ONLY};

use crate::{
    balance::{Origin, Picked, find_service, pick_backend},
    counters::drop_packet,
    detour, direct_tunnel, fib, filtered_ports, fragments,
    hooks::{forward, overlay},
    icmp_answer, icmp_error, link_layer,
    maps::config,
    masqueraded, member_check, mss,
    parse::{Packet, Parsed, UDP, parse},
    proxy_ports,
    reverse_nat::Client,
    skb::{NEXT, Skb},
    tunnel_key,
};

/// WireGuard's UDP port as on the wire, or 0 without encryption.
#[btf_map(name = "wireguard_port")]
static WIREGUARD_PORT: Array<u32, 1> = Array::new();

/// The VNI of a packet from the wire, which belongs to no overlay network.
const NO_NETWORK: u32 = 0;
const LOCALHOST: u32 = u32::from_ne_bytes([127, 0, 0, 1]);

/// Decapsulates simple VXLAN packets if `CFG_DIRECT` allows it. The VXLAN device handles the rest.
#[inline(always)]
fn handle_vxlan(skb: Skb, cfg: &NodeCfg, packet: &mut Packet) -> i32 {
    // If the tunnel is confined to a VPN, cluster members can only arrive through the VPN's device.
    if cfg.flags & CFG_VPN_ONLY != 0 && !tunnel_key::is_tunnel_device(cfg, skb.ifindex()) {
        return drop_packet(D_NOT_MEMBER);
    }
    if cfg.flags & CFG_DIRECT == 0 {
        return NEXT;
    }
    match direct_tunnel::try_decapsulate(skb, cfg, packet) {
        Some(sender) => overlay::handle_inner_packet(skb, cfg, sender.vni, sender.vtep, packet),
        None => NEXT,
    }
}

/// Returns the tc verdict for one packet.
#[inline(always)]
pub(crate) fn run(skb: Skb) -> i32 {
    let Some(cfg) = config() else { return NEXT };
    if !link_layer::normalize_frame(skb, cfg) {
        return NEXT;
    }

    // The host has put the fragments of an accepted datagram in order.
    if filtered_ports::is_accepted(skb) {
        fragments::forget_reordering(skb, NO_NETWORK);
    }

    let mut packet = Packet::default();
    match parse(skb, 0, &mut packet) {
        Parsed::Ports => {}
        // This hook has answered an accepted packet with an error, which has crossed the veth backwards.
        Parsed::Icmp if filtered_ports::is_accepted(skb) => {
            return fib::route(
                skb,
                packet.proto_and_family(),
                &packet.flow.saddr,
                &packet.flow.daddr,
                0,
            );
        }
        Parsed::Icmp if masqueraded::may_be_error(skb, &packet) => return detour::start(skb, &packet),
        Parsed::Icmp => return icmp_error::to_service(skb, cfg, &packet, NO_NETWORK),
        _ => return NEXT,
    }

    if packet.proto() == UDP && u32::from(packet.flow.dport) == cfg.vxlan_port {
        return handle_vxlan(skb, cfg, &mut packet);
    }
    // No service can have WireGuard's port, so its packets need none of the lookups below.
    if packet.proto() == UDP && WIREGUARD_PORT.get(0) == Some(&u32::from(packet.flow.dport)) {
        return NEXT;
    }

    // A port on 127.0.0.1 is for the node's own processes. The kernel drops such a packet from the wire.
    // An IPv4 address is stored in its IPv4-mapped form, whose first word is 0.
    if packet.flow.daddr.w[3] == LOCALHOST && packet.flow.daddr.w[0] == 0 {
        return NEXT;
    }
    let Some(service) = find_service(&packet.flow, NO_NETWORK) else {
        masqueraded::note_request(&packet);
        return NEXT;
    };
    if proxy_ports::is_reserved(service) || filtered_ports::needs_host_verdict(skb, &packet, service) {
        return NEXT;
    }
    // The other fragments have no ports, and go to the host anyway.
    if packet.is_reordered {
        return detour::start(skb, &packet);
    }

    // A client could forge a member's address and VXLAN port as its source. The backend's reply would then
    // go to that port, and pass there as this node's tunnel traffic.
    if u32::from(packet.flow.sport) == cfg.vxlan_port && packet.proto() == UDP && member_check::is_from_member(&packet)
    {
        return drop_packet(D_SPOOF_WIRE);
    }

    match pick_backend(&packet, service, Origin::Wire(skb)) {
        Picked::Backend(backend) => {
            mss::clamp_request(skb, &packet, backend.vni);
            let client = Client {
                vtep: 0,
                ifindex: 0,
                mac: [0; 3],
                flags: REV_OUTSIDE,
            };
            forward::<true>(skb, cfg, &packet, service, backend, packet.flow.saddr, client)
        }
        Picked::NoBackend => icmp_answer::refuse(skb, &packet),
        Picked::Verdict(verdict) => verdict,
    }
}

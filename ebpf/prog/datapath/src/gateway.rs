//! Carries packets to and from gateways, the endpoints that forward for others. [`ebpf_abi::gateway`] decides.
//!
//! The hooks come here only with packets that they would otherwise drop or leave to the host. Finding the recipient
//! and sending are sibling functions, so that their stack frames do not add up. An `i32` result is a tc verdict.

use ebpf_abi::{
    C_GATEWAY, D_NO_ENDPOINT, Flow, Mac, NodeCfg,
    egress::EgressTable,
    flow_state::{CLOSED, NEW},
    gateway::{Frame, GatewayKey, GatewayTable, Place, client_key, is_next_hop_mac, is_tunnel_mac, kind, node_of_mac},
};

use crate::{
    counters::{count, drop_packet},
    deliver,
    gateway_maps::{Trie, find_client, remember_key},
    maps::REVERSE,
    masqueraded,
    parse::{ICMP, ICMPV6, Packet, Parsed, TCP},
    reply_check,
    skb::{SHOT, Skb},
    tunnel_send,
};

// Offsets in the frame.
const DESTINATION_MAC: u32 = 0;
const SOURCE_MAC: u32 = 6;

/// Copies a MAC. If a function that is not inlined only reads the packet in place, the compiler passes it the
/// packet's bounds as 32-bit numbers, and the verifier refuses that.
#[inline(always)]
fn load_mac(skb: Skb, offset: u32) -> Option<Mac> {
    let mut mac = Mac::default();
    skb.load(offset, &mut mac).then_some(mac)
}

#[inline(always)]
pub(crate) fn frame_of(skb: Skb, packet: &Packet) -> Option<Frame<'_>> {
    Some(Frame {
        vni: packet.flow.vni(),
        is_ipv6: packet.v6,
        source: &packet.flow.saddr,
        destination: &packet.flow.daddr,
        destination_mac: load_mac(skb, DESTINATION_MAC)?,
    })
}

/// Whether a task has routed the packet via an address of its network.
#[inline(always)]
pub(crate) fn has_next_hop(skb: Skb) -> bool {
    skb.dst_mac().is_some_and(|mac| is_next_hop_mac(&mac))
}

#[inline(always)]
pub(crate) fn is_icmp(packet: &Packet) -> bool {
    packet.proto() == if packet.v6 { ICMPV6 } else { ICMP }
}

/// Returns the gateway that a task's packet names as its next hop, or `None` if that is no gateway.
#[inline(never)]
pub(crate) fn find_next_hop(skb: Skb, packet: &Packet) -> Option<&'static Place> {
    Trie.route_to_gateway(&frame_of(skb, packet)?)
}

/// Routes an endpoint's packet with a foreign source. Returns `None` if the endpoint may not send it.
#[inline(never)]
pub(crate) fn route_foreign_source(skb: Skb, packet: &Packet) -> Option<&'static Place> {
    Trie.route_from_gateway(&frame_of(skb, packet)?, skb.ifindex())
}

/// Records that the replies of a VIP to this packet belong to the gateway that has sent it.
#[inline(never)]
pub(crate) fn remember_client(skb: Skb, packet: &Packet) {
    remember_key(&packet.flow, skb.ifindex());
    remember_key(&client_key(packet.flow.vni(), &packet.flow.saddr), skb.ifindex());
}

/// Sends a local endpoint's packet, unchanged, to another one or into the tunnel.
#[inline(always)]
pub(crate) fn send(skb: Skb, cfg: &NodeCfg, packet: &Packet, to: &Place) -> i32 {
    if to.kind == kind::LOCAL {
        return deliver_here(skb, cfg, packet, to);
    }
    count(C_GATEWAY);
    tunnel_send::to_node_checked(skb, cfg, packet, to.vtep, to.vni, &to.destination_mac)
}

#[inline(always)]
fn deliver_here(skb: Skb, cfg: &NodeCfg, packet: &Packet, to: &Place) -> i32 {
    forget_balanced_flow(packet);
    count(C_GATEWAY);
    deliver::to_endpoint(skb, cfg, to.ifindex, &to.destination_mac)
}

/// Removes an earlier flow through a VIP or a published port that had the same ports. It would take the replies to
/// this packet away from the gateway. An established TCP connection stays.
#[inline(never)]
fn forget_balanced_flow(packet: &Packet) {
    let is_tcp = packet.proto() == TCP;
    if is_tcp && !packet.syn {
        return;
    }

    let reply_flow = reversed(&packet.flow);
    if REVERSE
        .get(&reply_flow)
        .is_some_and(|entry| !is_tcp || entry.get().state() & (NEW | CLOSED) != 0)
    {
        REVERSE.remove(&reply_flow);
    }
}

#[inline(always)]
fn reversed(flow: &Flow) -> Flow {
    Flow {
        saddr: flow.daddr,
        daddr: flow.saddr,
        sport: flow.dport,
        dport: flow.sport,
        net_proto: flow.net_proto,
    }
}

/// Handles a frame from the tunnel whose destination MAC is neither this node's nor an endpoint's.
#[inline(always)]
pub(crate) fn receive_from_tunnel(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> i32 {
    match find_recipient(skb, packet) {
        Some(exit) if exit.kind == kind::EXIT => {
            if !skb.set_macs(&exit.destination_mac, &exit.source_mac) {
                return SHOT;
            }
            count(C_GATEWAY);
            skb.set_mark(ebpf_abi::MARK_EGRESS);
            masqueraded::note_request(packet);
            skb.to_host_at(exit.ifindex)
        }
        Some(recipient) => deliver_here(skb, cfg, packet, recipient),
        None => drop_packet(D_NO_ENDPOINT),
    }
}

#[inline(never)]
fn find_recipient(skb: Skb, packet: &Packet) -> Option<&'static Place> {
    let frame = frame_of(skb, packet).filter(|frame| is_tunnel_mac(&frame.destination_mac))?;
    let sender = node_of_mac(&load_mac(skb, SOURCE_MAC)?);
    match Trie.route_from_tunnel(&frame, sender) {
        Some(recipient) => Some(recipient),
        None => Trie.route_between_client_and_holder(&frame, sender, is_icmp(packet)),
    }
}

/// Whether an IPVS node may have balanced this packet for a client behind one of its gateways.
#[inline(never)]
pub(crate) fn admits_translated_request(skb: Skb, packet: &Packet) -> bool {
    let Some(sender) = load_mac(skb, SOURCE_MAC) else {
        return false;
    };
    Trie.admits_external(packet.flow.vni(), node_of_mac(&sender), &packet.flow.saddr, packet.v6)
}

/// Passes a VIP's reply from member `vtep` to the gateway that has forwarded the request. Drops any other packet.
#[inline(always)]
pub(crate) fn return_reply(skb: Skb, cfg: &NodeCfg, packet: &Packet, parsed: Parsed, vtep: u32) -> i32 {
    match find_gateway_of_reply(packet) {
        Some(gateway) if reply_check::admits_vip(skb, cfg, packet, parsed, vtep) => {
            count(C_GATEWAY);
            deliver::to_endpoint(skb, cfg, gateway.ifindex, &gateway.destination_mac)
        }
        _ => drop_packet(D_NO_ENDPOINT),
    }
}

#[inline(never)]
fn find_gateway_of_reply(packet: &Packet) -> Option<&'static Place> {
    let reply = &packet.flow;
    let ifindex = match find_client(&reversed(reply)) {
        Some(ifindex) => ifindex,
        None => find_client(&client_key(reply.vni(), &reply.daddr))?,
    };
    Trie.find(&GatewayKey::device(reply.vni(), ifindex))
}

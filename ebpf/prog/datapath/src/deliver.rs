//! The last steps of a packet: NAT towards a backend, the reverse NAT of its replies, and delivery.
//!
//! The hooks call these once they know the recipient. An *endpoint* is a container's interface on an overlay
//! network, and a *backend* is an endpoint that serves a service. An `i32` result is a tc verdict.

use ebpf_abi::{Addr, D_CHECKSUM, Flow, Mac, NodeCfg, REV_HAIRPIN, REV_HOST, REV_OUTSIDE, RevVal};

use crate::{
    counters::drop_packet,
    fib, hairpin,
    maps::Target,
    nat,
    parse::{Packet, same_addr},
    reverse_nat::{self, Client},
    skb::{SHOT, Skb},
    tunnel_send,
};

/// Rewrites the packet for the backend and records the reverse entry. `visible_client` is the client address that
/// the backend will see. `Err` holds the final verdict.
#[inline(always)]
pub(crate) fn translate(
    skb: Skb,
    cfg: &NodeCfg,
    packet: &Packet,
    target: &Target,
    visible_client: Addr,
    mut client: Client,
) -> Result<(), i32> {
    let Some(mac) = skb.src_mac() else { return Err(SHOT) };
    client.mac = mac;

    let target_port = if target.port == 0 {
        packet.flow.dport
    } else {
        target.port
    };
    let mut reply_flow = Flow {
        saddr: target.addr,
        daddr: visible_client,
        sport: target_port,
        dport: packet.flow.sport,
        net_proto: ebpf_abi::net_proto(target.vni, packet.proto()),
    };
    if same_addr(&visible_client, &target.addr) {
        hairpin::choose_source(cfg, packet, &mut reply_flow);
        client.flags |= REV_HAIRPIN;
    }

    if !reverse_nat::track_request(skb, packet, &mut reply_flow, &client) {
        return Err(SHOT);
    }

    let translated = Flow {
        saddr: reply_flow.daddr,
        daddr: target.addr,
        sport: reply_flow.dport,
        dport: reply_flow.sport,
        net_proto: 0,
    };
    if !nat::rewrite(skb, packet, &translated) {
        return Err(drop_packet(D_CHECKSUM));
    }
    Ok(())
}

/// Translates the packet and delivers it to a local backend.
#[inline(always)]
pub(crate) fn to_backend(
    skb: Skb,
    cfg: &NodeCfg,
    packet: &Packet,
    target: &Target,
    visible_client: Addr,
    client: Client,
) -> i32 {
    match translate(skb, cfg, packet, target, visible_client, client) {
        Ok(()) => to_endpoint(skb, cfg, target.ifindex, &target.mac),
        Err(verdict) => verdict,
    }
}

/// Rewrites a backend's reply so that it comes from the service. Returns false if the rewrite fails.
#[inline(always)]
pub(crate) fn translate_back(skb: Skb, packet: &Packet, reverse: &RevVal) -> bool {
    let translated = Flow {
        saddr: reverse.oaddr,
        daddr: reverse.caddr,
        sport: reverse.oport,
        dport: reverse.cport,
        net_proto: 0,
    };
    nat::rewrite(skb, packet, &translated)
}

/// Sends a reply to the client of a translated flow. `proto_and_family` is as in [`fib::route`].
#[inline(always)]
pub(crate) fn send_back(skb: Skb, cfg: &NodeCfg, vni: u32, proto_and_family: u32, reverse: &RevVal) -> i32 {
    if reverse.flags & REV_HAIRPIN != 0 {
        return to_endpoint(skb, cfg, skb.ifindex(), &reverse.cmac);
    }
    if reverse.vtep != 0 {
        return tunnel_send::to_node(skb, cfg, reverse.vtep, vni, &reverse.cmac);
    }
    if reverse.flags & REV_HOST != 0 {
        return fib::to_host(skb);
    }
    if reverse.flags & REV_OUTSIDE != 0 {
        return fib::route(
            skb,
            proto_and_family,
            &reverse.oaddr,
            &reverse.caddr,
            nat::pack_ports(reverse.oport, reverse.cport),
        );
    }
    to_endpoint(skb, cfg, reverse.ifindex, &reverse.cmac)
}

/// Delivers the packet, without translation, to the local endpoint behind the veth `ifindex`.
#[inline(always)]
pub(crate) fn to_endpoint(skb: Skb, cfg: &NodeCfg, ifindex: u32, mac: &Mac) -> i32 {
    if !skb.set_macs(mac, &cfg.mac) {
        return SHOT;
    }
    skb.to_peer(ifindex)
}

//! Forwards ICMP errors about translated flows to the backend or to the client.
//!
//! An error quotes the packet that caused it, and its receiver finds the socket by that quote. So NAT must
//! rewrite the quote as well as the error's own addresses, or path MTU discovery would fail. The steps pass
//! their results in the per-CPU [`Scratch`]. An `i32` result is a tc verdict.
//!
//! | the error comes from | it quotes | entry point |
//! |---|---|---|
//! | a client, or a router on the way to it | a service's reply | [`to_service`] |
//! | a backend | a client's request | [`from_backend`] |
//!
//! A *vtep* is a node's tunnel address, or 0 for this node. A `vni` of 0 means outside all overlay networks.

use ebpf_abi::{
    Backend, C_ICMP_TRANSLATED, C_OVERLAY_RETURN, D_CHECKSUM, D_NO_ROUTE, Flow, NodeCfg, RevVal, options::MASQUERADE,
};

use crate::{
    balance,
    counters::{count, drop_packet},
    deliver, icmp_quote, kept_ports,
    maps::{FORWARD, REVERSE},
    parse::{Packet, TCP, addr_of_family, same_addr},
    scratch::{Scratch, scratch},
    skb::{LO, NEXT, Skb},
    tunnel_send,
};

/// Forwards an error about a service's reply to the flow's backend. Returns [`NEXT`] if it is not about a service. The
/// helpers share data through the scratch map, because the whole call chain has 512 bytes of stack.
#[inline(always)]
pub(crate) fn to_service(skb: Skb, cfg: &NodeCfg, packet: &Packet, vni: u32) -> i32 {
    let Some(backend) = backend_of(skb, packet, vni) else {
        return NEXT;
    };
    match set_recipient(packet, backend) {
        TRANSLATE_REMOTELY => count(C_ICMP_TRANSLATED),
        TRANSLATE_HERE => {
            let verdict = to_endpoint(skb, cfg, packet);
            if verdict != TRANSLATED {
                return verdict;
            }
        }
        _ => return drop_packet(D_NO_ROUTE),
    }

    // SAFETY: the steps above have returned, and the tunnel needs no scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return NEXT;
    };
    tunnel_send::to_node(skb, cfg, scratch.vtep, scratch.recipient.vni, &scratch.recipient.mac)
}

/// Finds the backend of the flow that an error quotes, and stores the flow and the target port in the scratch.
#[inline(never)]
fn backend_of(skb: Skb, packet: &Packet, vni: u32) -> Option<&'static Backend> {
    // SAFETY: nothing that this function calls borrows the scratch.
    let scratch = unsafe { scratch() }?;
    // A genuine error is addressed to the sender of the packet that it quotes.
    if !icmp_quote::read(skb, packet, vni, scratch) || !same_addr(&scratch.quoted.saddr, &packet.flow.daddr) {
        return None;
    }
    scratch.quoted.reverse_into(&mut scratch.arrived.flow);
    scratch.arrived.vtep = 0;

    let flow = &scratch.arrived.flow;
    let service = match balance::find_service(flow, vni) {
        Some(service) => service,
        None if vni != 0 => balance::find_vip_wildcard(flow, vni)?,
        None => return None,
    };
    let backend = match balance::recorded_backend(flow, packet.v6) {
        Some(backend) => backend,
        None => balance::predict_backend(flow, packet.v6, flow.proto() == TCP, service)?,
    };
    scratch.recipient.port = match balance::target_override(service, flow, backend, packet.v6) {
        Some(target) => kept_ports::first_port_for_error(target, flow),
        None => service.tport,
    };
    Some(backend)
}

/// The backend's node translates the error.
const TRANSLATE_REMOTELY: u32 = 0;
/// This node translates the error, as it does the flow's other packets.
const TRANSLATE_HERE: u32 = 1;
/// The backend's node is unknown.
const NO_ROUTE: u32 = 2;

/// Records `backend` as the recipient of the error. Returns one of the three constants above.
#[inline(never)]
fn set_recipient(packet: &Packet, backend: &Backend) -> u32 {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return NO_ROUTE;
    };
    scratch.vtep = backend.vtep;
    scratch.recipient.addr = addr_of_family(packet.v6, backend.addr4, &backend.addr6);
    scratch.recipient.vni = backend.vni;
    scratch.recipient.mac = backend.mac;

    if backend.vtep == 0 {
        scratch.recipient.ifindex = backend.ifindex;
        return TRANSLATE_HERE;
    }

    scratch.recipient.ifindex = 0;
    if !balance::is_early(backend) {
        return TRANSLATE_REMOTELY;
    }
    match balance::route_to_node(backend, packet.v6) {
        Some(route) => scratch.recipient.mac = route.mac,
        None => return NO_ROUTE,
    }
    TRANSLATE_HERE
}

/// Result of [`to_endpoint`] for a remote backend: the packet is translated, and the caller must send it.
/// No tc verdict has this value.
const TRANSLATED: i32 = -2;

/// Forwards an error about a flow that this node translated to its backend. The scratch must hold the recipient, the
/// quoted flow and the untranslated flow. Returns [`NEXT`] for an unknown flow.
#[inline(never)]
pub(crate) fn to_endpoint(skb: Skb, cfg: &NodeCfg, packet: &Packet) -> i32 {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return NEXT;
    };

    // Reconstruct the quoted reply as the backend sent it. That is its key in `reverse`.
    scratch.reply_flow = scratch.quoted;
    scratch.reply_flow.saddr = scratch.recipient.addr;
    scratch.reply_flow.net_proto = ebpf_abi::net_proto(scratch.recipient.vni, scratch.quoted.proto());
    if scratch.recipient.port != 0 {
        scratch.reply_flow.sport = scratch.recipient.port;
    }
    // `forward` has an entry if NAT has changed the client's side too. Its field `pad` holds flags.
    if let Some(port_rewrite) = FORWARD.get(&scratch.arrived) {
        scratch.reply_flow.dport = port_rewrite.get().sport;
        if port_rewrite.get().pad & MASQUERADE != 0 {
            scratch.reply_flow.daddr = scratch.quoted.saddr;
        }
    }

    if !is_key_of_quoted_flow(scratch) {
        // The connection may have begun while the backend kept the published port.
        scratch.reply_flow.sport = scratch.quoted.sport;
        if !is_key_of_quoted_flow(scratch) {
            return NEXT;
        }
    }

    scratch.outer.saddr = packet.flow.saddr;
    scratch.outer.daddr = scratch.recipient.addr;
    if !icmp_quote::rewrite(skb, packet, scratch, &scratch.reply_flow) {
        return drop_packet(D_CHECKSUM);
    }
    count(C_ICMP_TRANSLATED);

    if scratch.recipient.ifindex == 0 {
        return TRANSLATED;
    }
    if skb.ifindex() == LO {
        skb.forget_route();
    }
    deliver::to_endpoint(skb, cfg, scratch.recipient.ifindex, &scratch.recipient.mac)
}

/// Whether `reverse` has the quoted flow under the key `scratch.reply_flow`.
#[inline(never)]
fn is_key_of_quoted_flow(scratch: &Scratch) -> bool {
    let Some(reverse) = REVERSE.get(&scratch.reply_flow) else {
        return false;
    };
    let reverse = reverse.get();
    // The entry may belong to another flow that reaches the same backend, such as through another service.
    same_addr(&reverse.oaddr, &scratch.quoted.saddr)
        && reverse.oport == scratch.quoted.sport
        && reverse.cport == scratch.quoted.dport
}

/// Reads the flow that a tunnelled error quotes into `scratch`, in the client's direction. Returns false if the
/// packet is no error that can be translated.
#[inline(never)]
pub(crate) fn read_error_from_tunnel(skb: Skb, packet: &Packet, vtep: u32, scratch: &mut Scratch) -> bool {
    if !icmp_quote::read(skb, packet, packet.flow.vni(), scratch) {
        return false;
    }
    scratch.quoted.reverse_into(&mut scratch.arrived.flow);
    scratch.arrived.vtep = vtep;
    true
}

/// Rewrites a backend's error so that it comes from the service. Returns the reverse entry, or `None` if the flow is
/// not translated. The entry is a copy in the scratch, so the rest of the run must not borrow that.
#[inline(never)]
pub(crate) fn from_backend(skb: Skb, packet: &Packet) -> Option<&'static RevVal> {
    // SAFETY: nothing that this function calls borrows the scratch.
    let scratch = unsafe { scratch() }?;
    if !icmp_quote::read(skb, packet, packet.flow.vni(), scratch) {
        return None;
    }

    scratch.quoted.reverse_into(&mut scratch.reply_flow);
    scratch.reverse = REVERSE.get(&scratch.reply_flow)?.get();
    // A backend may report only about its own flow, and only to that flow's client.
    if !same_addr(&packet.flow.saddr, &scratch.reply_flow.saddr)
        || !same_addr(&packet.flow.daddr, &scratch.reply_flow.daddr)
    {
        return None;
    }

    let reverse = &scratch.reverse;
    scratch.inner = Flow {
        saddr: reverse.caddr,
        daddr: reverse.oaddr,
        sport: reverse.cport,
        dport: reverse.oport,
        net_proto: 0,
    };
    scratch.inner.reverse_into(&mut scratch.outer);
    if !icmp_quote::rewrite(skb, packet, scratch, &scratch.inner) {
        return None;
    }
    count(C_ICMP_TRANSLATED);
    Some(&scratch.reverse)
}

/// Whether an error from the tunnel comes back from a published port: it quotes what a client sent there.
#[inline(never)]
pub(crate) fn is_from_published_port(skb: Skb, packet: &Packet) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return false;
    };
    if !icmp_quote::read(skb, packet, 0, scratch)
        || !same_addr(&scratch.quoted.daddr, &packet.flow.saddr)
        || !same_addr(&scratch.quoted.saddr, &packet.flow.daddr)
    {
        return false;
    }

    let found = balance::find_service(&scratch.quoted, 0).is_some();
    if found {
        count(C_OVERLAY_RETURN);
    }
    found
}

//! Rewrites the client port of the direct flows that [`direct_flows`] has moved.
//!
//! Such a flow gets a reverse entry like one through a service, so its replies and its task's errors need no code here.

use ebpf_abi::{D_CHECKSUM, client_ports::REV_DIRECT};

use crate::{
    arguments,
    counters::count,
    direct_flows, icmp_quote,
    maps::FORWARD,
    nat,
    parse::{Packet, Parsed, same_addr},
    reverse_nat::{self, Client},
    scratch::scratch,
    skb::Skb,
};

/// Handles a packet that goes straight to a task. `vtep` is the sending node, or 0 for a local task. On false, the
/// caller must drop the packet; the drop is already counted.
///
/// The steps do not call each other, so that their stack frames do not add up.
#[inline(always)]
pub(crate) fn translate(skb: Skb, packet: &Packet, parsed: Parsed, vtep: u32) -> bool {
    match parsed {
        Parsed::Ports => {
            if !pass_packet(packet) || direct_flows::track_direct(vtep) == 0 {
                return true;
            }
            prepare_entry(skb, packet, vtep)
                && reverse_nat::record_reverse(skb.raw()) != 0
                && rewrite_request(skb, packet)
        }
        Parsed::Icmp => translate_error(skb, packet, vtep),
        _ => true,
    }
}

/// Stores the packet for the global functions.
#[inline(never)]
fn pass_packet(packet: &Packet) -> bool {
    arguments::set_packet(packet).is_some()
}

#[inline(never)]
fn prepare_entry(skb: Skb, packet: &Packet, vtep: u32) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let (Some(scratch), Some(mac)) = (unsafe { scratch() }, skb.src_mac()) else {
        return false;
    };
    let client = Client {
        vtep,
        ifindex: if vtep == 0 { skb.ifindex() } else { 0 },
        mac,
        flags: REV_DIRECT,
    };
    reverse_nat::describe_flow(packet, &client, scratch);
    packet.flow.reverse_into(&mut scratch.reply_flow);
    true
}

#[inline(never)]
fn rewrite_request(skb: Skb, packet: &Packet) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return false;
    };
    scratch.reply_flow.reverse_into(&mut scratch.inner);
    count_failure(nat::rewrite(skb, packet, &scratch.inner))
}

/// Gives a client's error about a reply the port that the task knows.
#[inline(never)]
fn translate_error(skb: Skb, packet: &Packet, vtep: u32) -> bool {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(scratch) = (unsafe { scratch() }) else {
        return true;
    };
    if !icmp_quote::read(skb, packet, packet.flow.vni(), scratch)
        || !same_addr(&scratch.quoted.saddr, &packet.flow.daddr)
    {
        return true;
    }

    scratch.quoted.reverse_into(&mut scratch.arrived.flow);
    scratch.arrived.vtep = vtep;
    let Some(rewrite) = FORWARD.get(&scratch.arrived) else {
        return true;
    };

    scratch.outer = packet.flow;
    scratch.inner = scratch.quoted;
    scratch.inner.dport = rewrite.get().sport;
    count_failure(icmp_quote::rewrite(skb, packet, scratch, &scratch.inner))
}

#[inline(always)]
fn count_failure(is_rewritten: bool) -> bool {
    if !is_rewritten {
        count(D_CHECKSUM);
    }
    is_rewritten
}

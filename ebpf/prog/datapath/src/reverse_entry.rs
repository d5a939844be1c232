//! Updates and removes the entries of the map `reverse`.
//!
//! A reverse entry says how to undo the NAT of one flow. Its key is the flow of the backend's replies.
//! [`crate::reverse_nat`] creates it, and the functions here follow the connection's state and last activity,
//! by which the entry expires.

use ebpf_abi::{
    Flow, REV_PORT, RevVal,
    flow_state::{CLOSED, NEW, ticks_since},
    options::MASQUERADE,
};

use crate::{
    budget::{self, Account},
    clock::now,
    maps::{FORWARD, REVERSE, scratch},
    options,
    parse::{Packet, RST, TCP},
};

/// Records a client's packet in `entry`, whose key is `reply_flow`.
///
/// Returns false, and removes the entry, if the packet begins a new flow and the service's [`MASQUERADE`]
/// setting in `flags` has changed since the entry was made.
#[inline(always)]
pub(crate) fn on_request(entry: &mut RevVal, packet: &Packet, reply_flow: &Flow, flags: u16) -> bool {
    // Most packets change nothing: the entry is from this tick and established, and they have no SYN, FIN or RST.
    let changes = (entry.ts ^ now()) | (entry.state() & NEW) | u32::from(packet.syn) | u32::from(packet.fin_or_rst);
    changes == 0 || refresh(entry, packet, reply_flow, flags)
}

/// The slow path of [`on_request`].
#[inline(never)]
fn refresh(entry: &mut RevVal, packet: &Packet, reply_flow: &Flow, flags: u16) -> bool {
    let now = now();
    let net_proto = reply_flow.net_proto;
    // A running flow must keep the source address that its backend knows, so a changed setting waits for
    // the next flow. In TCP a SYN begins one, and in other protocols the first packet after the timeout.
    if (entry.flags ^ flags) & MASQUERADE != 0
        && (packet.syn
            || packet.proto() != TCP && options::has_expired(net_proto, entry.state(), ticks_since(entry.ts, now)))
    {
        REVERSE.remove(reply_flow);
        return false;
    }

    entry.ts = now;
    if packet.syn {
        entry.set_state(entry.state() & !CLOSED);
    } else if packet.fin_or_rst & RST != 0 {
        // A client's FIN does not count, since the backend may go on sending.
        close(entry, net_proto);
    } else if !packet.is_later_fragment {
        entry.set_state(entry.state() & !NEW);
    }
    true
}

/// Records a backend's packet. Returns whether it changed the entry.
#[inline(always)]
pub(crate) fn on_reply(entry: &mut RevVal, packet: &Packet) -> bool {
    let now = now();
    let is_new_tick = entry.ts != now;
    if is_new_tick {
        entry.ts = now;
    }
    if packet.fin_or_rst != 0 {
        close(entry, packet.flow.net_proto);
    }
    is_new_tick || packet.fin_or_rst != 0
}

#[inline(always)]
fn close(entry: &mut RevVal, net_proto: u32) {
    entry.set_state(budget::refund(Account::reverse(net_proto), entry.state()) | CLOSED);
}

/// Removes `entry`, whose key is `reply_flow`, and the record of its rewritten port in `forward`.
#[inline(never)]
pub(crate) fn remove(reply_flow: &Flow, entry: &RevVal) {
    if entry.flags & REV_PORT != 0
        && let Some(scratch) = scratch()
    {
        let key = &mut scratch.removed;
        key.flow.saddr = entry.caddr;
        key.flow.daddr = entry.oaddr;
        (key.flow.sport, key.flow.dport, key.vtep) = (entry.cport, entry.oport, entry.vtep);
        // The key in `forward` has the network if the client used a VIP, and none if it used one of this node's
        // published ports. Try both, and recognise the record by its rewritten port.
        for net_proto in [reply_flow.net_proto, reply_flow.proto()] {
            key.flow.net_proto = net_proto;
            if FORWARD
                .get(key)
                .is_some_and(|rewrite| rewrite.sport == reply_flow.dport)
            {
                FORWARD.remove(key);
            }
        }
    }

    REVERSE.remove(reply_flow);
}

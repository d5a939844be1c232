//! Updates and removes the entries of the map `reverse`.
//!
//! A reverse entry says how to undo the NAT of one flow. Its key is the flow of the backend's replies.
//! [`crate::reverse_nat`] creates it, and the functions here follow the connection's state and last activity,
//! by which the entry expires.

use ebpf_abi::{
    Addr, Flow, REV_PORT, RevVal,
    client_ports::{hash_address, preferred_port},
    flow_state::{CLOSED, NEW, ticks_since},
    options::MASQUERADE,
};
use packet::{field, map_entry::Entry};

use crate::{
    budget::{self, Account},
    clock::now,
    maps::{FORWARD, REVERSE},
    options,
    parse::{Packet, RST, TCP, same_addr},
    scratch,
};

/// Whether `entry` is the reverse entry of `packet`'s flow.
#[inline(always)]
pub(crate) fn is_entry_of(entry: Entry<RevVal>, packet: &Packet, vtep: u32) -> bool {
    same_addr(&entry.get().oaddr, &packet.flow.daddr)
        && entry.get().oport == packet.flow.dport
        && entry.get().vtep == vtep
        && entry.get().cport == packet.flow.sport
}

/// The client port that a flow to `address` and `port` through the node `vtep` gets if it cannot keep its own.
#[inline(always)]
pub(crate) fn preferred_client_port(client_port: u16, address: &Addr, port: u16, vtep: u32) -> u16 {
    preferred_port(client_port, hash_address(&address.w, u32::from(port) ^ vtep))
}

/// Records a client's packet in `entry`, whose key is `reply_flow`.
///
/// Returns false, and removes the entry, if the packet begins a new flow and the service's [`MASQUERADE`]
/// setting in `flags` has changed since the entry was made.
#[inline(always)]
pub(crate) fn on_request(entry: Entry<RevVal>, packet: &Packet, reply_flow: &Flow, flags: u16) -> bool {
    // Most packets change nothing: the entry is from this tick and established, and they have no SYN, FIN or RST.
    let changes =
        (entry.get().ts ^ now()) | (entry.get().state() & NEW) | u32::from(packet.syn) | u32::from(packet.fin_or_rst);
    changes == 0 || refresh(entry, packet, reply_flow, flags)
}

/// The slow path of [`on_request`].
#[inline(never)]
fn refresh(entry: Entry<RevVal>, packet: &Packet, reply_flow: &Flow, flags: u16) -> bool {
    let now = now();
    let net_proto = reply_flow.net_proto;
    // A running flow must keep the source address that its backend knows, so a changed setting waits for
    // the next flow. In TCP a SYN begins one, and in other protocols the first packet after the timeout.
    if (entry.get().flags ^ flags) & MASQUERADE != 0
        && (packet.syn
            || packet.proto() != TCP
                && options::has_expired(net_proto, entry.get().state(), ticks_since(entry.get().ts, now)))
    {
        REVERSE.remove(reply_flow);
        return false;
    }

    field!(entry.ts).set(now);
    if packet.syn {
        set_state(entry, entry.get().state() & !CLOSED);
    } else if packet.fin_or_rst & RST != 0 {
        // A client's FIN does not count, since the backend may go on sending.
        close(entry, net_proto);
    } else if !packet.is_later_fragment {
        set_state(entry, entry.get().state() & !NEW);
    }
    true
}

/// Records a backend's packet. Returns whether it changed the entry.
#[inline(always)]
pub(crate) fn on_reply(entry: Entry<RevVal>, packet: &Packet) -> bool {
    let now = now();
    let is_new_tick = entry.get().ts != now;
    if is_new_tick {
        field!(entry.ts).set(now);
    }
    if packet.fin_or_rst != 0 {
        close(entry, packet.flow.net_proto);
    }
    is_new_tick || packet.fin_or_rst != 0
}

/// Replaces the entry's [`ebpf_abi::flow_state`].
#[inline(always)]
pub(crate) fn set_state(entry: Entry<RevVal>, state: u32) {
    let mut changed = entry.get();
    changed.set_state(state);
    field!(entry.flags).set(changed.flags);
}

/// Reads an entry in place, where the stack has no room for a copy.
///
/// # Safety
///
/// This run must not change the entry while the result is in use.
#[inline(always)]
pub(crate) unsafe fn read_in_place(entry: Entry<RevVal>) -> &'static RevVal {
    // SAFETY: the caller's promise.
    unsafe { &*entry.as_ptr() }
}

#[inline(always)]
fn close(entry: Entry<RevVal>, net_proto: u32) {
    set_state(
        entry,
        budget::refund(Account::reverse(net_proto), entry.get().state()) | CLOSED,
    );
}

/// Removes `entry`, whose key is `reply_flow`, and the record of its rewritten port in `forward`.
#[inline(never)]
pub(crate) fn remove(reply_flow: &Flow, entry: Entry<RevVal>) {
    if entry.get().flags & REV_PORT != 0
        // SAFETY: only this function borrows the key.
        && let Some(key) = unsafe { scratch::removed_key() }
    {
        key.flow.saddr = entry.get().caddr;
        key.flow.daddr = entry.get().oaddr;
        (key.flow.sport, key.flow.dport, key.vtep) = (entry.get().cport, entry.get().oport, entry.get().vtep);
        // The key in `forward` has the network if the client used a VIP, and none if it used one of this node's
        // published ports. Try both, and recognise the record by its rewritten port.
        for net_proto in [reply_flow.net_proto, reply_flow.proto()] {
            key.flow.net_proto = net_proto;
            if FORWARD
                .get(key)
                .is_some_and(|rewrite| rewrite.get().sport == reply_flow.dport)
            {
                FORWARD.remove(key);
            }
        }
    }

    REVERSE.remove(reply_flow);
}

//! Keeps each flow on the backend that was chosen for its first packet.
//!
//! The map `affinity` holds the backend, the state and the last activity of every flow that this node
//! balances. [`crate::balance`] consults it for a client's packets, and the hooks report replies, so that
//! traffic in either direction keeps the entry alive. A *cell* is an index into `backends`, a *vtep* is a
//! node's tunnel address, and a *tick* is 1.07 s.

use ebpf_abi::{
    AffVal, BACKEND_ACTIVE, Backend, C_EXPIRED, Flow, REV_HOST, REV_OUTSIDE, RevVal, SvcVal,
    flow_state::{AFF_TIME, CLOSED, KEPT, NEW, ticks_since},
    options::{SVC_NEAREST, SVC_STICKY},
};
use packet::{field, map_entry::Entry};

use crate::{
    budget::{self, Account},
    clock::now,
    counters::count,
    loads,
    maps::{AFFINITY, BACKENDS},
    options,
    parse::{Packet, TCP, UDP},
    schedule::{self, NO_BACKEND},
    scratch::scratch,
    sticky,
};

/// A SYN repeats an earlier one if it comes within so many ticks.
const SYN_RETRANSMIT_TICKS: u32 = 4;
/// Passed in place of a sender's vtep if the reply has its backend's own source address, which the hook has
/// verified already.
const SENDER_VERIFIED: u32 = 0;
/// The first octet of 127.0.0.0/8.
const LOOPBACK_OCTET: u32 = 127;

/// Returns the backend of a known flow, and records the packet in the flow's entry. `None` means that the
/// caller must choose a backend.
#[inline(always)]
pub(crate) fn follow_flow(packet: &Packet, service: &SvcVal) -> Option<&'static Backend> {
    let entry = AFFINITY.get(&packet.flow)?;
    let backend = schedule::serving_backend(entry.get().backend, packet.v6)?;

    // Most packets change nothing: the entry is from this tick and established, and the packet does not close it.
    // A sticky service never takes this fast path, because a reply may have written the time without refreshing
    // the client's sticky entry.
    let stale_time = (entry.get().ts ^ now()) & AFF_TIME;
    let changes =
        stale_time | entry.get().state() & NEW | u32::from(packet.fin_or_rst) | u32::from(service.flags & SVC_STICKY);
    (changes == 0 || refresh_or_expire(packet, service, entry, backend)).then_some(backend)
}

/// Updates the entry for a client's packet. Returns false if the flow has timed out or must choose a backend
/// anew.
#[inline(never)]
fn refresh_or_expire(packet: &Packet, service: &SvcVal, entry: Entry<AffVal>, backend: &Backend) -> bool {
    let (now, old_state, net_proto) = (
        now(),
        entry.get().state(),
        ebpf_abi::net_proto(backend.vni, packet.proto()),
    );
    if options::has_expired(net_proto, old_state, ticks_since(entry.get().ts, now)) {
        count(C_EXPIRED);
        return false;
    }

    // A service that prefers near backends gives the far ones no weight. A UDP flow never closes, so it would
    // stay on a far backend for good, unless it is made to choose anew.
    if service.flags & SVC_NEAREST != 0
        && packet.proto() == UDP
        && backend.state == BACKEND_ACTIVE
        && options::weight(service, backend) == 0
    {
        return false;
    }

    // A second packet establishes the flow, but a further fragment of the first one does not.
    let state = if packet.is_later_fragment {
        old_state
    } else {
        old_state & !NEW
    };
    update_entry(&packet.flow, entry, net_proto, state, packet.fin_or_rst);
    if service.flags & SVC_STICKY != 0 {
        sticky::refresh(packet, service);
    }
    true
}

/// Writes the current time and `state` to the entry, and adjusts the backend's load. A FIN or RST closes the
/// flow.
#[inline(always)]
fn update_entry(flow: &Flow, entry: Entry<AffVal>, net_proto: u32, mut state: u32, fin_or_rst: u8) {
    if fin_or_rst != 0 {
        state = budget::refund(Account::affinity(net_proto), state) | CLOSED;
    }

    let old_state = entry.get().state();
    field!(entry.ts).set(AffVal::new(0, state, now()).ts);
    loads::change(entry.get().backend, flow, old_state, state);
}

/// Returns the backend of a reply that member `vtep` has translated, and records the reply if the backend runs there.
/// `vni` is the VIP's network, or 0.
#[inline(never)]
pub(crate) fn on_reply(packet: &Packet, vni: u32, vtep: u32) -> Option<&'static Backend> {
    // The entry's key is the client's request, so swap the reply's ends. `quoted` serves only as a buffer.
    // SAFETY: nothing that this function calls borrows the scratch.
    let request = &mut unsafe { scratch() }?.quoted;
    // A client of 127.0.0.1 has that source too, but the backend saw the node's address in its place.
    let is_loopback = !packet.v6 && u32::from_be(packet.flow.saddr.w[3]) >> 24 == LOOPBACK_OCTET;
    request.saddr = if is_loopback {
        packet.flow.saddr
    } else {
        packet.flow.daddr
    };
    request.daddr = packet.flow.saddr;
    (request.sport, request.dport) = (packet.flow.dport, packet.flow.sport);
    request.net_proto = ebpf_abi::net_proto(vni, packet.proto());

    record_reply_in_entry(request, packet.fin_or_rst, vtep)
}

/// Records a reply that this node translates for one of its own clients.
#[inline(never)]
pub(crate) fn on_local_reply(packet: &Packet, reverse: &RevVal) {
    // SAFETY: nothing that this function calls borrows the scratch.
    let Some(request) = unsafe { scratch() }.map(|scratch| &mut scratch.quoted) else {
        return;
    };
    (request.saddr, request.daddr) = (reverse.caddr, reverse.oaddr);
    (request.sport, request.dport) = (reverse.cport, reverse.oport);

    // A flow to a VIP is keyed with its network, and one to a published port without. The host and outside
    // clients use published ports. A task may have used either, so both keys are tried for it.
    request.net_proto = packet.flow.net_proto;
    if reverse.flags & (REV_OUTSIDE | REV_HOST) != 0
        || record_reply_in_entry(request, packet.fin_or_rst, SENDER_VERIFIED).is_none()
    {
        request.net_proto = packet.proto();
        record_reply_in_entry(request, packet.fin_or_rst, SENDER_VERIFIED);
    }
}

/// Records a reply in the entry of `request`, unless `sender` is not the backend's node. Returns the flow's
/// backend in both cases, or `None` if the flow has no entry.
#[inline(never)]
fn record_reply_in_entry(request: &Flow, fin_or_rst: u8, sender: u32) -> Option<&'static Backend> {
    let entry = AFFINITY.get(request)?;
    let backend = BACKENDS.get(entry.get().backend)?;
    if sender != SENDER_VERIFIED && sender != backend.vtep {
        return Some(backend);
    }

    let proto = request.proto();
    // A backend repeats its SYN-ACK if the SYN was forged. That must not keep the entry alive.
    let handshake = proto == TCP && entry.get().state() & NEW != 0;
    if fin_or_rst != 0 || ((entry.get().ts ^ now()) & AFF_TIME != 0 && !handshake) {
        update_entry(
            request,
            entry,
            ebpf_abi::net_proto(backend.vni, proto),
            entry.get().state(),
            fin_or_rst,
        );
    }
    Some(backend)
}

/// Returns the cell that got the same SYN a moment ago, or [`NO_BACKEND`]. If a retransmitted SYN went to another
/// backend, two backends would answer.
#[inline(never)]
pub(crate) fn of_repeated_syn(packet: &Packet) -> u32 {
    let Some(entry) = AFFINITY.get(&packet.flow) else {
        return NO_BACKEND;
    };
    let is_retransmission =
        packet.syn && entry.get().state() & NEW != 0 && ticks_since(entry.get().ts, now()) <= SYN_RETRANSMIT_TICKS;
    if is_retransmission && schedule::active_backend(entry.get().backend, packet.v6).is_some() {
        entry.get().backend
    } else {
        NO_BACKEND
    }
}

/// Records the backend of a new flow. Returns whether the map has one more entry.
#[inline(never)]
pub(crate) fn record_new_flow(packet: &Packet, service: &SvcVal, cell: u32) -> bool {
    let counted = loads::counted_as(service);
    let Some(entry) = AFFINITY.get(&packet.flow) else {
        loads::change(cell, &packet.flow, 0, NEW | counted);
        return AFFINITY.insert(&packet.flow, &AffVal::new(cell, NEW | counted, now()), 0);
    };

    // The client reuses the ports of an earlier flow, which may still be queued in `probation`. If the entry
    // became `NEW` again, the end of that probation could remove it during this flow's handshake.
    let state = entry.get().state() & (NEW | KEPT) | counted;
    loads::change(entry.get().backend, &packet.flow, entry.get().state(), 0);
    loads::change(cell, &packet.flow, 0, state);
    entry.set(AffVal::new(cell, state, now()));
    false
}

//! Affinity entries: the backend and the state of each flow that this node balances.

use ebpf_abi::{
    AffVal, BACKEND_ACTIVE, Backend, C_EXPIRED, Flow, REV_HOST, REV_OUTSIDE, RevVal, SvcVal,
    flow_state::{AFF_TIME, CLOSED, KEPT, NEW, ticks_since},
    options::{SVC_NEAREST, SVC_STICKY},
};

use crate::{
    budget::{self, Account},
    clock::now,
    counters::count,
    loads,
    maps::{AFFINITY, BACKENDS, scratch},
    options,
    parse::{Packet, TCP, UDP},
    schedule::{self, NONE},
    sticky,
};

/// A SYN repeats an earlier one if it comes within so many ticks.
const SYN_GAP: u32 = 4;
/// Stands for the sender of a reply that has its backend's own address, and so has passed a check of sources.
const CHECKED: u32 = 0;

/// The backend of a known flow. Records the packet in the flow's entry.
#[inline(always)]
pub(crate) fn follow(p: &Packet, svc: &SvcVal) -> Option<&'static Backend> {
    let a = AFFINITY.get(&p.flow)?;
    let b = schedule::serving(a.backend, p.v6)?;
    // A reply may have written the time, but it does not refresh a sticky client.
    let unchanged =
        (a.ts ^ now()) & AFF_TIME | a.state() & NEW | u32::from(p.ends) | u32::from(svc.flags & SVC_STICKY) == 0;
    (unchanged || advance(p, svc, a, b)).then_some(b)
}

/// Returns false if the flow has timed out, or must choose anew.
#[inline(never)]
fn advance(p: &Packet, svc: &SvcVal, a: &mut AffVal, b: &Backend) -> bool {
    let (now, old, net_proto) = (now(), a.state(), b.vni << 8 | p.proto());
    if options::expired(net_proto, old, ticks_since(a.ts, now)) {
        count(C_EXPIRED);
        return false;
    }
    // UDP has no end, so its flows would never return to a nearer backend.
    if svc.flags & SVC_NEAREST != 0 && p.proto() == UDP && b.state == BACKEND_ACTIVE && options::weight(svc, b) == 0 {
        return false;
    }
    store(&p.flow, a, net_proto, if p.later { old } else { old & !NEW }, p.ends);
    if svc.flags & SVC_STICKY != 0 {
        sticky::refresh(p, svc);
    }
    true
}

/// Writes the time and the state. `ends` has the packet's FIN and RST.
#[inline(always)]
fn store(flow: &Flow, a: &mut AffVal, net_proto: u32, mut state: u32, ends: u8) {
    if ends != 0 {
        state = budget::refund(Account::affinity(net_proto), state) | CLOSED;
    }
    let old = a.state();
    a.ts = AffVal::new(0, state, now()).ts;
    loads::change(a.backend, flow, old, state);
}

/// Returns the backend of a reply that member `vtep` has translated, and records the reply if the backend runs there.
/// `vni` is the VIP's network, or 0.
#[inline(never)]
pub(crate) fn on_reply(p: &Packet, vni: u32, vtep: u32) -> Option<&'static Backend> {
    let request = &mut scratch()?.quoted;
    // The backend saw the node's address in place of 127.0.0.1.
    let loopback = !p.v6 && u32::from_be(p.flow.saddr.w[3]) >> 24 == 127;
    request.saddr = if loopback { p.flow.saddr } else { p.flow.daddr };
    request.daddr = p.flow.saddr;
    (request.sport, request.dport) = (p.flow.dport, p.flow.sport);
    request.net_proto = vni << 8 | p.proto();
    answered(request, p.ends, vtep)
}

/// Records a reply that this node translates for one of its own clients.
#[inline(never)]
pub(crate) fn on_local_reply(p: &Packet, way: &RevVal) {
    let Some(request) = scratch().map(|s| &mut s.quoted) else {
        return;
    };
    (request.saddr, request.daddr) = (way.caddr, way.oaddr);
    (request.sport, request.dport) = (way.cport, way.oport);
    // A task has used a VIP of this network, or a published port.
    request.net_proto = p.flow.net_proto;
    if way.flags & (REV_OUTSIDE | REV_HOST) != 0 || answered(request, p.ends, CHECKED).is_none() {
        request.net_proto = p.proto();
        answered(request, p.ends, CHECKED);
    }
}

#[inline(never)]
fn answered(request: &Flow, ends: u8, sender: u32) -> Option<&'static Backend> {
    let a = AFFINITY.get(request)?;
    let b = BACKENDS.get(a.backend)?;
    if sender != CHECKED && sender != b.vtep {
        return Some(b);
    }
    let proto = request.net_proto & 0xff;
    // The answers to a forged SYN must not keep its entry.
    let handshake = proto == TCP && a.state() & NEW != 0;
    if ends != 0 || ((a.ts ^ now()) & AFF_TIME != 0 && !handshake) {
        store(request, a, b.vni << 8 | proto, a.state(), ends);
    }
    Some(b)
}

/// The cell that got the same SYN a moment ago. With another choice, two backends would answer.
#[inline(never)]
pub(crate) fn of_repeated_syn(p: &Packet) -> u32 {
    let Some(a) = AFFINITY.get(&p.flow) else { return NONE };
    let repeats = p.syn && a.state() & NEW != 0 && ticks_since(a.ts, now()) <= SYN_GAP;
    if repeats && schedule::active(a.backend, p.v6).is_some() {
        a.backend
    } else {
        NONE
    }
}

/// Records the backend of a new flow. Returns whether the map has one more entry.
#[inline(never)]
pub(crate) fn record(p: &Packet, svc: &SvcVal, cell: u32) -> bool {
    let counted = loads::counted_as(svc);
    let Some(a) = AFFINITY.get(&p.flow) else {
        loads::change(cell, &p.flow, 0, NEW | counted);
        return AFFINITY.insert(&p.flow, &AffVal::new(cell, NEW | counted, now()), 0);
    };
    // An entry never becomes new again: the probation of its former flow could end during the handshake.
    let state = a.state() & (NEW | KEPT) | counted;
    loads::change(a.backend, &p.flow, a.state(), 0);
    loads::change(cell, &p.flow, 0, state);
    *a = AffVal::new(cell, state, now());
    false
}

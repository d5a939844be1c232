//! Affinity entries: the backend and the state of each flow that this node balances.

use ebpf_abi::{
    AffVal, Backend, C_EXPIRED, SvcVal,
    flow_state::{AFF_TIME, CLOSED, COUNTED, KEPT, NEW, ticks_since},
    options::{SVC_LEAST_LOADED, SVC_STICKY},
};

use crate::{
    budget::{self, Account},
    clock::now,
    counters::count,
    loads,
    maps::AFFINITY,
    options,
    parse::Packet,
    schedule::{self, NONE},
    sticky,
};

/// A SYN repeats an earlier one if it comes within so many ticks.
const SYN_GAP: u32 = 4;

/// The backend of a known flow. Records the packet in the flow's entry.
#[inline(always)]
pub(crate) fn follow(p: &Packet, svc: &SvcVal) -> Option<&'static Backend> {
    let a = AFFINITY.get(&p.flow)?;
    let b = schedule::serving(a.backend, p.v6)?;
    let unchanged = (a.ts ^ now()) & AFF_TIME | a.state() & NEW | u32::from(p.ends) == 0;
    (unchanged || advance(p, svc, a, b)).then_some(b)
}

/// Returns false if the flow has timed out.
#[inline(never)]
fn advance(p: &Packet, svc: &SvcVal, a: &mut AffVal, b: &Backend) -> bool {
    let (now, old, net_proto) = (now(), a.state(), b.vni << 8 | p.proto());
    if options::expired(net_proto, old, ticks_since(a.ts, now)) {
        count(C_EXPIRED);
        return false;
    }
    let mut state = if p.later { old } else { old & !NEW };
    if p.ends != 0 {
        state = budget::refund(Account::affinity(net_proto), state) | CLOSED;
    }
    a.ts = AffVal::new(0, state, now).ts;
    loads::change(a.backend, p.proto(), old, state);
    if svc.flags & SVC_STICKY != 0 {
        sticky::refresh(p, svc);
    }
    true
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
    let counted = if svc.flags & SVC_LEAST_LOADED != 0 { COUNTED } else { 0 };
    let Some(a) = AFFINITY.get(&p.flow) else {
        loads::change(cell, p.proto(), 0, NEW | counted);
        return AFFINITY.insert(&p.flow, &AffVal::new(cell, NEW | counted, now()), 0);
    };
    // An entry never becomes new again: the probation of its former flow could end during the handshake.
    let state = a.state() & (NEW | KEPT) | counted;
    loads::change(a.backend, p.proto(), a.state(), 0);
    loads::change(cell, p.proto(), 0, state);
    *a = AffVal::new(cell, state, now());
    false
}

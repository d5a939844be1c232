//! Remembers the backend of each client address (`--sticky`).

use ebpf_abi::{
    AffVal, Flow, SvcVal,
    flow_state::{exceeds, ticks_since},
    options::OptionKey,
};

use crate::{
    clock::now,
    maps::{STICKY, scratch},
    options,
    parse::Packet,
    schedule::{self, NONE},
};

/// The flow without its source port. As in IPVS, all unpublished ports of a VIP share an entry.
#[inline(always)]
fn key(p: &Packet, svc: &SvcVal) -> Option<&'static Flow> {
    let key = &mut scratch()?.back;
    *key = p.flow;
    key.sport = 0;
    if svc.tport == 0 {
        key.dport = 0;
        key.net_proto &= !0xff;
    }
    Some(key)
}

#[inline(always)]
fn entry(p: &Packet, svc: &SvcVal) -> Option<&'static mut AffVal> {
    STICKY.get(key(p, svc)?)
}

/// The cell of the client's last backend, if that still takes new flows on this port.
#[inline(never)]
pub(crate) fn recall(p: &Packet, svc: &SvcVal) -> u32 {
    let Some(&mut last) = entry(p, svc) else { return NONE };
    let Some(b) = schedule::active(last.backend, p.v6) else {
        return NONE;
    };
    // The cell may have gone to another service, or to this one on a network other than the VIP's.
    let vni = p.flow.net_proto >> 8;
    let holds = (vni == 0 || vni == b.vni)
        && options::weight(svc, b) != 0
        && options::get(&OptionKey::silent(svc.id, b.vni, b.mac, p.flow.dport, p.proto() as u16)) == 0
        && !exceeds(
            ticks_since(last.ts, now()),
            options::get(&OptionKey::sticky_time(svc.id)),
        );
    if holds { last.backend } else { NONE }
}

#[inline(never)]
pub(crate) fn record(p: &Packet, svc: &SvcVal, cell: u32) {
    if let Some(key) = key(p, svc) {
        STICKY.insert(key, &AffVal::new(cell, 0, now()), 0);
    }
}

/// Restarts the client's time, since one of its flows is active.
#[inline(never)]
pub(crate) fn refresh(p: &Packet, svc: &SvcVal) {
    if let Some(last) = entry(p, svc).filter(|last| last.ts != now()) {
        last.ts = now();
    }
}

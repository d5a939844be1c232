//! Remembers the backend of each client address (`--sticky`).
//!
//! [`crate::balance`] asks here before it runs the scheduler, so that a client's new flows follow its last
//! one until the client has been idle for the service's sticky time. A *cell* is an index into the array
//! `backends`.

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
    schedule::{self, NO_BACKEND},
};

/// Builds the client's key: its flow without the source port. As in IPVS, all unpublished ports of a VIP
/// share an entry.
#[inline(always)]
fn key(packet: &Packet, service: &SvcVal) -> Option<&'static Flow> {
    let key = &mut scratch()?.reply_flow;
    *key = packet.flow;
    key.sport = 0;
    if service.tport == 0 {
        key.dport = 0;
        key.net_proto &= !0xff;
    }
    Some(key)
}

#[inline(always)]
fn entry(packet: &Packet, service: &SvcVal) -> Option<&'static mut AffVal> {
    STICKY.get(key(packet, service)?)
}

/// Returns the cell of the client's last backend, or [`NO_BACKEND`] if the entry has expired or that backend takes
/// no new flows, or does not listen on this port's target.
#[inline(never)]
pub(crate) fn recall(packet: &Packet, service: &SvcVal) -> u32 {
    let Some(&mut last) = entry(packet, service) else {
        return NO_BACKEND;
    };
    let Some(backend) = schedule::active_backend(last.backend, packet.v6) else {
        return NO_BACKEND;
    };

    // The cell may have gone to another service, or to this one on a network other than the VIP's.
    let vni = packet.flow.vni();
    let is_usable = (vni == 0 || vni == backend.vni)
        && options::weight(service, backend) != 0
        && options::get(&OptionKey::silent(
            service.id,
            backend.vni,
            backend.mac,
            packet.flow.dport,
            packet.proto() as u16,
        )) == 0
        && !exceeds(
            ticks_since(last.ts, now()),
            options::get(&OptionKey::sticky_time(service.id)),
        );
    if is_usable { last.backend } else { NO_BACKEND }
}

/// Remembers `cell` as the client's backend.
#[inline(never)]
pub(crate) fn record(packet: &Packet, service: &SvcVal, cell: u32) {
    if let Some(key) = key(packet, service) {
        STICKY.insert(key, &AffVal::new(cell, 0, now()), 0);
    }
}

/// Restarts the client's time, since one of its flows is active.
#[inline(never)]
pub(crate) fn refresh(packet: &Packet, service: &SvcVal) {
    if let Some(last) = entry(packet, service).filter(|last| last.ts != now()) {
        last.ts = now();
    }
}

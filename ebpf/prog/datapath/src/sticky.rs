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
use packet::{field, map_entry::Entry};

use crate::{
    clock::now,
    maps::STICKY,
    options,
    parse::Packet,
    schedule::{self, NO_BACKEND},
    scratch,
};

/// The IP protocol's bits in `Flow::net_proto`.
const PROTO_MASK: u32 = 0xff;

/// Builds the client's key: its flow without the source port. As in IPVS, all unpublished ports of a VIP
/// share an entry, and so do all published ranges of one service.
#[inline(always)]
fn fill_key(packet: &Packet, service: &SvcVal, key: &mut Flow) {
    *key = packet.flow;
    key.sport = 0;
    // The entries without a target port are those of ranges, and that of a VIP's unpublished ports.
    if service.tport == 0 {
        key.dport = 0;
        key.net_proto &= !PROTO_MASK;
        // Several services may have ranges on one address of the node, so the service takes the ports' place.
        if key.vni() == 0 {
            key.sport = (service.id >> 16) as u16;
            key.dport = service.id as u16;
        }
    }
}

#[inline(always)]
fn entry(packet: &Packet, service: &SvcVal) -> Option<Entry<AffVal>> {
    // SAFETY: only this function and `record` borrow the key, and neither calls the other.
    let key = unsafe { scratch::sticky_key() }?;
    fill_key(packet, service, key);
    STICKY.get(key)
}

/// Returns the cell of the client's last backend, or [`NO_BACKEND`] if the entry has expired or that backend takes
/// no new flows, or does not listen on this port's target.
#[inline(never)]
pub(crate) fn recall(packet: &Packet, service: &SvcVal) -> u32 {
    let Some(last) = entry(packet, service) else {
        return NO_BACKEND;
    };
    let last = last.get();
    let Some(backend) = schedule::active_backend(last.backend, packet.v6) else {
        return NO_BACKEND;
    };

    // Cells are reused, so this one may hold another backend by now. It is usable if:
    // - it is on the VIP's network, or the client uses a published port (VNI 0);
    // - it has a weight in this service, which another service's backend lacks;
    // - it is not *silent*, that is, it listens on this port's target;
    // - the client has not been idle for longer than the sticky time.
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
    // SAFETY: as in `entry`.
    if let Some(key) = unsafe { scratch::sticky_key() } {
        fill_key(packet, service, key);
        STICKY.insert(key, &AffVal::new(cell, 0, now()), 0);
    }
}

/// Restarts the client's time, since one of its flows is active.
#[inline(never)]
pub(crate) fn refresh(packet: &Packet, service: &SvcVal) {
    if let Some(last) = entry(packet, service).filter(|last| last.get().ts != now()) {
        field!(last.ts).set(now());
    }
}

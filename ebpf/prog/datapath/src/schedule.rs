//! The schedulers (`--lb`), with which [`crate::balance`] chooses the backend of a new flow.
//!
//! A *cell* is an index into the array `backends`. Each service owns a *row* of cells in the array `lut`,
//! which netd fills to suit the scheduler: a Maglev table for [`by_hash`], one round for [`in_turn`], or a
//! list of the backends for [`least_loaded`]. Each scheduler returns a cell from the row, or [`NO_BACKEND`].

use aya_ebpf::{btf_maps::LruHashMap, macros::btf_map};
use ebpf_abi::{BACKEND_ACTIVE, BACKEND_GONE, Backend, Flow, SvcVal, options::SVC_BY_ADDRESS, size};
use packet::{
    field,
    map_entry::{Entries as _, Entry},
};

use crate::{
    arguments::{self, Arguments},
    loads,
    maps::{BACKENDS, LUT},
    options,
    parse::Packet,
    scratch::{self, LeastLoaded},
};

/// No backend: a cell beyond the array.
pub(crate) const NO_BACKEND: u32 = u32::MAX;
/// Cells to try before refusing a client. A backend's state changes before the row does, so some cells may point at
/// backends that take no new flows.
const TRIES: u32 = 4;
/// Cells in which to look for a replacement of a suspected backend. If nine tenths of a row are suspected, one
/// search in 850 fails.
const REPLACEMENT_TRIES: u32 = 64;
/// Backends whose loads one choice compares. In a longer row, this window moves on with each flow.
const WINDOW: u32 = 1024;
/// Backends that one call of [`compare_some`] compares. The verifier simulates each round of a loop, but checks
/// a global function only once. Two nested loops thus cost it far less than one over the whole window.
const STEP: u32 = 16;
const _: () = assert!(WINDOW.is_multiple_of(STEP));

/// New flows so far, by service, and by port, protocol and address family.
#[btf_map(name = "turns")]
static TURNS: LruHashMap<[u32; 2], u32, { size::TURNS as usize }> = LruHashMap::new();

/// The backend in `cell`, if it has an address of the family.
#[inline(always)]
fn backend(cell: u32, v6: bool) -> Option<&'static Backend> {
    let backend = BACKENDS.get_ptr(cell)?;
    // SAFETY: a cell of an array map lives as long as the map.
    let backend = unsafe { &*backend };
    let address_bits = if v6 {
        backend.addr6.w[0] | backend.addr6.w[1] | backend.addr6.w[2] | backend.addr6.w[3]
    } else {
        backend.addr4
    };
    (address_bits != 0).then_some(backend)
}

/// Returns the backend in `cell`, if it takes new flows of this address family.
#[inline(always)]
pub(crate) fn active_backend(cell: u32, v6: bool) -> Option<&'static Backend> {
    backend(cell, v6).filter(|backend| backend.takes_new_flows())
}

/// Returns the backend in `cell`, if it has this address family and is active or draining.
#[inline(always)]
pub(crate) fn serving_backend(cell: u32, v6: bool) -> Option<&'static Backend> {
    backend(cell, v6).filter(|backend| backend.state != BACKEND_GONE)
}

/// Returns the cell at `position` in the service's row, wrapping around at its end.
#[inline(always)]
fn cell_at(service: &SvcVal, position: u32) -> u32 {
    let Some(position) = position.checked_rem(service.lut_len) else {
        return NO_BACKEND;
    };
    LUT.get(service.unsealed().lut_off.wrapping_add(position))
        .copied()
        .unwrap_or(NO_BACKEND)
}

/// Picks the same backend on every node. An `established` flow may go on to a draining one.
#[inline(always)]
pub(crate) fn by_hash(flow: &Flow, v6: bool, established: bool, service: &SvcVal) -> u32 {
    let mut hash = if service.flags & SVC_BY_ADDRESS != 0 {
        jhash_3words(
            jhash_3words(flow.saddr.w[0], flow.saddr.w[1], flow.saddr.w[2]),
            flow.saddr.w[3],
            0,
        )
    } else {
        hash_flow(flow, v6)
    };

    for attempt in 1..TRIES + 1 {
        let cell = cell_at(service, hash);
        if serving_backend(cell, v6).is_some_and(|backend| established || backend.takes_new_flows()) {
            return cell;
        }
        hash = rehash(hash, attempt);
    }
    NO_BACKEND
}

/// Picks a backend that is not suspected, for a new flow whose scheduler has chosen one that is. Returns
/// [`NO_BACKEND`] if it finds none.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn replace_suspected() -> u32 {
    // SAFETY: this is a global function.
    let Some(Arguments { packet, service }) = (unsafe { arguments::get() }) else {
        return NO_BACKEND;
    };
    // A listed row has the backends of one node side by side, so the search must jump.
    let mut hash = hash_flow(&packet.flow, packet.v6);
    for attempt in 0..REPLACEMENT_TRIES {
        hash = rehash(hash, attempt);
        let cell = cell_at(service, hash);
        if BACKENDS
            .get(cell)
            .is_some_and(|backend| backend.state == BACKEND_ACTIVE)
        {
            return cell;
        }
    }
    NO_BACKEND
}

/// Leads to another part of the row, by the golden-ratio multiplier.
#[inline(always)]
fn rehash(hash: u32, attempt: u32) -> u32 {
    hash.wrapping_mul(0x9e37_79b1).rotate_left(15).wrapping_add(attempt)
}

/// Picks the next backend by round robin.
#[inline(never)]
pub(crate) fn in_turn(packet: &Packet, service: &SvcVal) -> u32 {
    cell_at(service, next_turn(packet, service))
}

/// Picks the backend with the least load for its weight. Backends with equal loads take turns. `packet` and `service`
/// must be the [`arguments`].
#[inline(always)]
pub(crate) fn least_loaded(packet: &Packet, service: &SvcVal) -> u32 {
    let Some(best) = scratch::least_loaded() else {
        return NO_BACKEND;
    };
    // A load of 1 at weight 0 is infinite, so the first backend with a weight replaces it.
    best.set(LeastLoaded {
        load: 1,
        weight: 0,
        cell: NO_BACKEND,
        first: next_turn(packet, service),
        compared: 0,
    });

    for _ in 0..WINDOW / STEP {
        if compare_some() == 0 {
            break;
        }
    }
    best.get().cell
}

/// Compares the next [`STEP`] backends. Returns 0 at the end of the row.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_some() -> u32 {
    // SAFETY: this is a global function.
    let (Some(best), Some(arguments)) = (scratch::least_loaded(), unsafe { arguments::get() }) else {
        return 0;
    };
    u32::from((0..STEP).all(|_| compare_next(&arguments.packet.flow, &arguments.service, best)))
}

/// Compares the next backend. Returns false at the end of the row, or once the best one is idle.
#[inline(never)]
fn compare_next(flow: &Flow, service: &SvcVal, best: Entry<LeastLoaded>) -> bool {
    let cell = cell_at(service, best.get().first.wrapping_add(best.get().compared));
    let Some(backend) = BACKENDS.get(cell) else {
        return false;
    };
    let weight = options::weight(service, backend);
    let load = loads::backend_load(cell, flow, loads::counted_as(service));
    // Compare the quotients of load and weight by cross-multiplying.
    if load * u64::from(best.get().weight) < best.get().load * u64::from(weight) {
        field!(best.load).set(load);
        field!(best.weight).set(weight);
        field!(best.cell).set(cell);
    }

    field!(best.compared).set(best.get().compared + 1);
    // No backend can beat an idle one.
    best.get().load != 0 && best.get().compared < service.lut_len
}

/// Returns the round-robin counter of the service's port, and advances it.
#[inline(never)]
fn next_turn(packet: &Packet, service: &SvcVal) -> u32 {
    // All unpublished ports of a VIP share their turns.
    let port = if service.tport == 0 { 0 } else { packet.flow.dport };
    let key = [service.id, u32::from(port) << 16 | packet.proto_and_family()];
    match TURNS.entry(&key) {
        // Racing CPUs take the same turn.
        Some(turn) => turn.replace(turn.get().wrapping_add(1)),
        None => {
            // If this fails, the next flow merely takes turn 0 again.
            let _ = TURNS.insert(&key, 1u32, 0);
            0
        }
    }
}

/// Hash of a flow, the same on every node.
#[inline(always)]
fn hash_flow(flow: &Flow, v6: bool) -> u32 {
    let ports = u32::from_be(u32::from(flow.sport) | u32::from(flow.dport) << 16);
    let mut a = flow.saddr.w[3];
    let mut b = flow.daddr.w[3];
    let mut c = ports ^ flow.net_proto;
    if v6 {
        let hash = jhash_3words(flow.saddr.w[0], flow.saddr.w[1], flow.saddr.w[2]);
        a ^= hash;
        b ^= jhash_3words(flow.daddr.w[0], flow.daddr.w[1], flow.daddr.w[2] ^ hash);
        c = c.wrapping_add(hash);
    }
    jhash_3words(a, b, c)
}

/// `jhash_3words` of include/linux/jhash.h.
#[inline(always)]
fn jhash_3words(mut a: u32, mut b: u32, mut c: u32) -> u32 {
    const INIT: u32 = 0xdead_beef;
    a = a.wrapping_add(INIT);
    b = b.wrapping_add(INIT);
    c = c.wrapping_add(INIT);
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    (c ^ b).wrapping_sub(b.rotate_left(24))
}

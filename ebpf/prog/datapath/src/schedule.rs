//! The schedulers (`--lb`). Each returns a cell of `backends` from the service's row, or [`NONE`].

use aya_ebpf::{btf_maps::LruHashMap, macros::btf_map};
use ebpf_abi::{BACKEND_ACTIVE, BACKEND_GONE, Backend, Flow, SvcVal, options::SVC_BY_ADDRESS, size};

use crate::{
    arguments, loads,
    maps::{BACKENDS, LUT, Lightest, scratch},
    options,
    parse::Packet,
};

/// No backend: a cell beyond the array.
pub(crate) const NONE: u32 = u32::MAX;
/// Cells to try before refusing a client. A backend's state changes before the row does, so some cells may point at
/// backends that take no new flows.
const TRIES: u32 = 4;
/// Backends whose loads one choice compares. In a longer row, this window moves on with each flow.
const WINDOW: u32 = 1024;
/// The verifier follows each round of a loop, so the window has two nested ones.
const STEP: u32 = 16;

/// New flows so far, by service, and by port, protocol and address family.
#[btf_map(name = "turns")]
static TURNS: LruHashMap<[u32; 2], u32, { size::TURNS as usize }> = LruHashMap::new();

/// The backend in `cell`, if it has an address of the family.
#[inline(always)]
fn backend(cell: u32, v6: bool) -> Option<&'static Backend> {
    let b = BACKENDS.get_ptr(cell)?;
    // SAFETY: a cell of an array map lives as long as the map.
    let b = unsafe { &*b };
    let has = if v6 {
        b.addr6.w[0] | b.addr6.w[1] | b.addr6.w[2] | b.addr6.w[3]
    } else {
        b.addr4
    };
    (has != 0).then_some(b)
}

/// The same, if it takes new flows.
#[inline(always)]
pub(crate) fn active(cell: u32, v6: bool) -> Option<&'static Backend> {
    backend(cell, v6).filter(|b| b.state == BACKEND_ACTIVE)
}

/// The same, if it is active or draining.
#[inline(always)]
pub(crate) fn serving(cell: u32, v6: bool) -> Option<&'static Backend> {
    backend(cell, v6).filter(|b| b.state != BACKEND_GONE)
}

#[inline(always)]
fn cell_at(svc: &SvcVal, position: u32) -> u32 {
    let Some(position) = position.checked_rem(svc.lut_len) else {
        return NONE;
    };
    LUT.get(svc.unsealed().lut_off.wrapping_add(position))
        .copied()
        .unwrap_or(NONE)
}

/// Picks the same backend on every node. An `established` flow may go on to a draining one.
#[inline(always)]
pub(crate) fn by_hash(f: &Flow, v6: bool, established: bool, svc: &SvcVal) -> u32 {
    let mut h = if svc.flags & SVC_BY_ADDRESS != 0 {
        mix(mix(f.saddr.w[0], f.saddr.w[1], f.saddr.w[2]), f.saddr.w[3], 0)
    } else {
        hash(f, v6)
    };
    for n in 1..TRIES + 1 {
        let cell = cell_at(svc, h);
        if serving(cell, v6).is_some_and(|b| established || b.state == BACKEND_ACTIVE) {
            return cell;
        }
        h = h.wrapping_mul(0x9e37_79b1).rotate_left(15).wrapping_add(n);
    }
    NONE
}

#[inline(never)]
pub(crate) fn in_turn(p: &Packet, svc: &SvcVal) -> u32 {
    cell_at(svc, next_turn(p, svc))
}

/// Backends with equal loads take turns. `p` and `svc` must be the [`arguments`].
#[inline(always)]
pub(crate) fn least_loaded(p: &Packet, svc: &SvcVal) -> u32 {
    let Some(s) = scratch() else { return NONE };
    s.lightest = Lightest {
        load: 1,
        weight: 0,
        cell: NONE,
        first: next_turn(p, svc),
        compared: 0,
    };
    for _ in 0..WINDOW / STEP {
        if compare_some() == 0 {
            break;
        }
    }
    s.lightest.cell
}

/// Compares the next [`STEP`] backends. Returns 0 at the end of the row.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn compare_some() -> u32 {
    let (Some(s), Some(a)) = (scratch(), arguments::get()) else {
        return 0;
    };
    u32::from((0..STEP).all(|_| compare(&a.packet.flow, &a.service, &mut s.lightest)))
}

/// Compares the next backend. Returns false at the end of the row.
#[inline(never)]
fn compare(flow: &Flow, svc: &SvcVal, lightest: &mut Lightest) -> bool {
    let cell = cell_at(svc, lightest.first.wrapping_add(lightest.compared));
    let Some(b) = BACKENDS.get(cell) else { return false };
    let (weight, load) = (options::weight(svc, b), loads::of(cell, flow, loads::counted_as(svc)));
    if load * u64::from(lightest.weight) < lightest.load * u64::from(weight) {
        (lightest.load, lightest.weight, lightest.cell) = (load, weight, cell);
    }
    lightest.compared += 1;
    // No backend has less than none.
    lightest.load != 0 && lightest.compared < svc.lut_len
}

#[inline(never)]
fn next_turn(p: &Packet, svc: &SvcVal) -> u32 {
    // All unpublished ports of a VIP share their turns.
    let port = if svc.tport == 0 { 0 } else { p.flow.dport };
    let key = [svc.id, u32::from(port) << 16 | p.kind()];
    match TURNS.get_ptr_mut(&key) {
        // SAFETY: an entry of an LRU map stays readable during the run. Racing CPUs take the same turn.
        Some(turn) => unsafe { turn.replace((*turn).wrapping_add(1)) },
        None => {
            let _ = TURNS.insert(&key, 1u32, 0);
            0
        }
    }
}

/// Hash of a flow, the same on every node.
#[inline(always)]
fn hash(f: &Flow, v6: bool) -> u32 {
    let ports = u32::from_be(u32::from(f.sport) | u32::from(f.dport) << 16);
    let (mut a, mut b, mut c) = (f.saddr.w[3], f.daddr.w[3], ports ^ f.net_proto);
    if v6 {
        let h = mix(f.saddr.w[0], f.saddr.w[1], f.saddr.w[2]);
        a ^= h;
        b ^= mix(f.daddr.w[0], f.daddr.w[1], f.daddr.w[2] ^ h);
        c = c.wrapping_add(h);
    }
    mix(a, b, c)
}

/// `jhash_3words` of include/linux/jhash.h.
#[inline(always)]
fn mix(mut a: u32, mut b: u32, mut c: u32) -> u32 {
    const INIT: u32 = 0xdead_beef;
    (a, b, c) = (a.wrapping_add(INIT), b.wrapping_add(INIT), c.wrapping_add(INIT));
    c = (c ^ b).wrapping_sub(b.rotate_left(14));
    a = (a ^ c).wrapping_sub(c.rotate_left(11));
    b = (b ^ a).wrapping_sub(a.rotate_left(25));
    c = (c ^ b).wrapping_sub(b.rotate_left(16));
    a = (a ^ c).wrapping_sub(c.rotate_left(4));
    b = (b ^ a).wrapping_sub(a.rotate_left(14));
    (c ^ b).wrapping_sub(b.rotate_left(24))
}

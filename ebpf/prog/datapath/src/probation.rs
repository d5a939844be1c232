//! Keeps floods from evicting established flows.
//!
//! A flow beyond its network's budget gets its entry as usual, and a slot in a ring. When the ring comes round, the
//! entry goes unless the flow is established. So a flood replaces its own entries, and the maps do not fill.

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{
    AffVal, C_FLOW_ENTRIES, C_OVER_BUDGET, C_RECYCLED, Flow,
    flow_state::{CLOSED, KEPT, NEW, ticks_since},
    size::{FLOW_EXTRAS, FLOWS_PER_EXTRA},
};

use crate::{
    budget::{Account, Allowance, spend},
    clock::now,
    counters::count,
    flow_map, loads,
    maps::{AFFINITY, REVERSE, scratch},
    reverse_entry,
};

/// Slots that a CPU claims at once, so that CPUs seldom race for the head.
const BATCH: u32 = 64;
/// Ticks for which a flow counts as young, or as active after a packet.
const RECENT: u32 = 2;
/// Ticks for which a new flow may await its answer while another network floods.
const ANSWER_TIME: u32 = 30;

#[repr(C)]
struct Slot {
    flow: Flow,
    /// The head's value for this slot, which tells the lap.
    position: u32,
    /// Low bits of the time of the first packet.
    born: u16,
    account: Account,
}

#[btf_map(name = "probation")]
static RING: Array<Slot, { FLOW_EXTRAS as usize }> = Array::new();
#[btf_map(name = "probation_head")]
static HEAD: Array<u32, 1> = Array::new();

/// Accounts for a new entry with the key `flow`.
#[inline(never)]
pub(crate) fn admit(flow: &Flow, account: Account) {
    count(C_FLOW_ENTRIES);
    if spend(account, Allowance::Unchecked) {
        return;
    }
    count(C_OVER_BUDGET);
    let Some(position) = next_position() else { return };
    let Some(slot) = RING.get_ptr_mut(position & (slots() - 1)) else {
        return;
    };
    // SAFETY: a cell of an array map lives as long as the map.
    let slot = unsafe { &mut *slot };
    // If two CPUs claimed one batch, the slot's flow is brand new. It then stays without probation.
    if slot.position != position {
        end(slot, account);
    }
    slot.flow = *flow;
    (slot.position, slot.born, slot.account) = (position, now() as u16, account);
}

#[inline(always)]
fn slots() -> u32 {
    flow_map::flows() / FLOWS_PER_EXTRA
}

#[inline(always)]
fn next_position() -> Option<u32> {
    let own = &mut scratch()?.probation;
    // SAFETY: as above.
    let head = unsafe { &mut *HEAD.get_ptr_mut(0)? };
    let mut position = *own;
    // An idle CPU gives up its batch before the head comes round to it.
    if position % BATCH == 0 || head.wrapping_sub(position) > slots() / 8 {
        position = *head;
        *head = position.wrapping_add(BATCH);
    }
    *own = position.wrapping_add(1);
    Some(position)
}

/// Ends the probation of the slot's flow, because a flow of `next` needs the slot.
#[inline(always)]
fn end(slot: &Slot, next: Account) {
    if slot.account.is_reverse() {
        let Some(r) = REVERSE.get(&slot.flow) else {
            return;
        };
        match judge(slot, next, r.state(), r.ts) {
            Outcome::Keep => r.set_state(r.state() | KEPT),
            Outcome::Spare => {}
            Outcome::Remove => reverse_entry::remove(&slot.flow, r),
        }
    } else {
        let Some(a) = AFFINITY.get(&slot.flow) else { return };
        match judge(slot, next, a.state(), a.ts) {
            Outcome::Keep => a.ts |= AffVal::new(0, KEPT, 0).ts,
            Outcome::Spare => {}
            Outcome::Remove => {
                loads::change(a.backend, &slot.flow, a.state(), 0);
                AFFINITY.remove(&slot.flow);
            }
        }
    }
}

#[repr(u32)]
enum Outcome {
    /// The entry stays and holds a token until its connection ends.
    Keep,
    Spare,
    Remove,
}

#[inline(never)]
fn judge(slot: &Slot, next: Account, state: u32, last_packet: u32) -> Outcome {
    if state & (NEW | CLOSED) == 0 && spend(slot.account, Allowance::Established) {
        return Outcome::Keep;
    }
    let now = now();
    let age_at = |time: u32| u32::from((time as u16).wrapping_sub(slot.born));
    // Such as a half-closed connection, or a stream of UDP replies.
    let streams = age_at(last_packet) >= RECENT && ticks_since(last_packet, now) < RECENT;
    let displaced = state & CLOSED == 0 && slot.account.network() != next.network();
    if streams || (displaced && age_at(now) < ANSWER_TIME && spend(slot.account, Allowance::Displaced)) {
        return Outcome::Spare;
    }
    count(C_RECYCLED);
    Outcome::Remove
}

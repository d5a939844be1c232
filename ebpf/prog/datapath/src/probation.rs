//! Keeps floods from evicting established flows.
//!
//! A flow beyond its network's budget gets its entry as usual, and a slot in a ring. When the ring comes round, the
//! entry goes unless the flow is established. So a flood replaces its own entries, and the maps do not fill.
//!
//! [`crate::budget`] has the budgets. Times are in ticks of 1.07 s.

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{
    AffVal, C_FLOW_ENTRIES, C_OVER_BUDGET, C_RECYCLED, Flow,
    flow_state::{CLOSED, KEPT, NEW, ticks_since},
    size::{FLOW_EXTRAS, FLOWS_PER_EXTRA},
};
use packet::{field, map_entry::Entries as _};

use crate::{
    budget::{Account, Allowance, spend},
    clock::now,
    counters::count,
    flow_map, loads,
    maps::{AFFINITY, REVERSE},
    reverse_entry, scratch,
};

/// Slots that a CPU claims at once, so that CPUs seldom race for the head.
const BATCH: u32 = 64;
/// Ticks for which a flow counts as young, or as active after a packet.
const RECENT_TICKS: u32 = 2;
/// Ticks for which a new flow may await its answer while another network floods.
const ANSWER_TICKS: u32 = 30;

/// A flow on probation.
#[repr(C)]
struct Slot {
    flow: Flow,
    /// The head's value for this slot, which tells the lap.
    position: u32,
    /// Low bits of the time of the first packet.
    created_at: u16,
    account: Account,
}

#[btf_map(name = "probation")]
static RING: Array<Slot, { FLOW_EXTRAS as usize }> = Array::new();
#[btf_map(name = "probation_head")]
static HEAD: Array<u32, 1> = Array::new();

/// Charges the new entry of `flow` to `account`, and puts it on probation if the budget is spent.
#[inline(never)]
pub(crate) fn admit(flow: &Flow, account: Account) {
    count(C_FLOW_ENTRIES);
    if spend(account, Allowance::Unchecked) {
        return;
    }

    count(C_OVER_BUDGET);
    let Some(position) = next_position() else { return };
    let Some(slot) = RING.entry(position & (ring_len() - 1)) else {
        return;
    };

    // If two CPUs claimed one batch, the slot's flow is brand new. It then stays without probation.
    if field!(slot.position).get() != position {
        // SAFETY: this run writes the slot only after the call. The stack has no room for a copy.
        end_probation(unsafe { &*slot.as_ptr() }, account);
    }
    field!(slot.flow).set(*flow);
    field!(slot.position).set(position);
    field!(slot.created_at).set(now() as u16);
    field!(slot.account).set(account);
}

#[inline(always)]
fn ring_len() -> u32 {
    flow_map::flows() / FLOWS_PER_EXTRA
}

/// Claims the next position in the ring from this CPU's batch.
#[inline(always)]
fn next_position() -> Option<u32> {
    let cpu_position = scratch::probation()?;
    let head = HEAD.entry(0)?;
    let mut position = cpu_position.get();
    // An idle CPU gives up its batch before the head comes round to it.
    if position % BATCH == 0 || head.get().wrapping_sub(position) > ring_len() / 8 {
        position = head.get();
        head.set(position.wrapping_add(BATCH));
    }
    cpu_position.set(position.wrapping_add(1));
    Some(position)
}

/// Ends the probation of the slot's flow, because a flow of `newcomer` needs the slot.
#[inline(always)]
fn end_probation(slot: &Slot, newcomer: Account) {
    if slot.account.is_reverse() {
        let Some(entry) = REVERSE.get(&slot.flow) else {
            return;
        };
        match judge(slot, newcomer, entry.get().state(), entry.get().ts) {
            Outcome::Keep => reverse_entry::set_state(entry, entry.get().state() | KEPT),
            Outcome::Spare => {}
            Outcome::Remove => reverse_entry::remove(&slot.flow, entry),
        }
    } else {
        let Some(entry) = AFFINITY.get(&slot.flow) else { return };
        match judge(slot, newcomer, entry.get().state(), entry.get().ts) {
            Outcome::Keep => field!(entry.ts).set(entry.get().ts | AffVal::new(0, KEPT, 0).ts),
            Outcome::Spare => {}
            Outcome::Remove => {
                loads::change(entry.get().backend, &slot.flow, entry.get().state(), 0);
                AFFINITY.remove(&slot.flow);
            }
        }
    }
}

#[repr(u32)]
enum Outcome {
    /// The entry stays and holds a token until its connection ends.
    Keep,
    /// The entry stays, but holds no token to give back.
    Spare,
    Remove,
}

/// Decides what becomes of a flow at the end of its probation.
#[inline(never)]
fn judge(slot: &Slot, newcomer: Account, state: u32, last_packet: u32) -> Outcome {
    if state & (NEW | CLOSED) == 0 && spend(slot.account, Allowance::Established) {
        return Outcome::Keep;
    }

    let now = now();
    let age_at = |time: u32| u32::from((time as u16).wrapping_sub(slot.created_at));
    // Such as a half-closed connection, or a stream of UDP replies.
    let is_streaming = age_at(last_packet) >= RECENT_TICKS && ticks_since(last_packet, now) < RECENT_TICKS;
    let is_displaced = state & CLOSED == 0 && slot.account.network() != newcomer.network();
    if is_streaming || (is_displaced && age_at(now) < ANSWER_TICKS && spend(slot.account, Allowance::Displaced)) {
        return Outcome::Spare;
    }

    count(C_RECYCLED);
    Outcome::Remove
}

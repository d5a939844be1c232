//! Tracks each backend's load by port, for the least-connection schedulers `lc` and `wlc`.
//!
//! A load is the weighted number of flows. [`crate::affinity`] adjusts it whenever a flow changes its state.
//! netd recounts it periodically, because the kernel evicts flows without notice. A *cell* is a backend's
//! index in the array `backends`.

use aya_ebpf::{bindings::BPF_NOEXIST, btf_maps::HashMap, macros::btf_map};
use ebpf_abi::{
    Flow, SvcVal,
    flow_state::{ANY_PORT, COUNTED, LoadKey, load},
    options::SVC_LEAST_LOADED,
    size,
};
use packet::map_entry::{Entries as _, add_atomically};

use crate::maps::NO_PREALLOC;

#[btf_map(name = "backend_loads")]
static LOADS: HashMap<LoadKey, u64, { size::LOADS as usize }, NO_PREALLOC> = HashMap::new();

/// The bits of a flow's state that say whether, and where, it counts in the loads.
#[inline(always)]
pub(crate) fn counted_as(service: &SvcVal) -> u32 {
    match (service.flags & SVC_LEAST_LOADED, service.tport) {
        (0, _) => 0,
        // Without a target port, the service's entry covers many ports, which share one load.
        (_, 0) => COUNTED | ANY_PORT,
        _ => COUNTED,
    }
}

/// Returns the backend's load on the port, protocol and address family of `flow`.
#[inline(always)]
pub(crate) fn backend_load(cell: u32, flow: &Flow, state: u32) -> u64 {
    // SAFETY: the kernel frees a removed map entry only after an RCU grace period, so it outlives this run.
    let sum = LOADS
        .get_ptr(LoadKey::new(cell, flow, state))
        .map_or(0, |sum| unsafe { *sum });
    // A race with a recount can leave a sum below zero.
    (sum as i64).max(0) as u64
}

/// Accounts for a flow that changes its state. State 0 stands for no flow.
#[inline(always)]
pub(crate) fn change(cell: u32, flow: &Flow, old_state: u32, new_state: u32) {
    if (old_state | new_state) & COUNTED != 0 && old_state != new_state {
        apply_change(cell, flow, old_state, new_state);
    }
}

#[inline(never)]
fn apply_change(cell: u32, flow: &Flow, old_state: u32, new_state: u32) {
    let key = LoadKey::new(cell, flow, old_state | new_state);
    let proto = flow.proto();
    let difference = load(proto, new_state).wrapping_sub(load(proto, old_state));

    let sum = LOADS.entry(&key).or_else(|| {
        // Another CPU may insert it first.
        let _ = LOADS.insert(&key, 0u64, BPF_NOEXIST.into());
        LOADS.entry(&key)
    });
    if let Some(sum) = sum {
        add_atomically(sum, difference);
    }
}

//! The load of each backend by port, for `lc` and `wlc`. netd recounts it, because the kernel evicts flows without
//! notice.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::{bindings::BPF_NOEXIST, btf_maps::HashMap, macros::btf_map};
use ebpf_abi::{
    Flow, SvcVal,
    flow_state::{ANY_PORT, COUNTED, LoadKey, load},
    options::SVC_LEAST_LOADED,
    size,
};

use crate::maps::ON_DEMAND;

#[btf_map(name = "port_loads")]
static LOADS: HashMap<LoadKey, u64, { size::BACKENDS as usize }, ON_DEMAND> = HashMap::new();

/// The bits of a flow's state that say whether, and where, it counts in the loads.
#[inline(always)]
pub(crate) fn counted_as(svc: &SvcVal) -> u32 {
    match (svc.flags & SVC_LEAST_LOADED, svc.tport) {
        (0, _) => 0,
        (_, 0) => COUNTED | ANY_PORT,
        _ => COUNTED,
    }
}

/// The backend's load from flows like this one.
#[inline(always)]
pub(crate) fn of(cell: u32, flow: &Flow, state: u32) -> u64 {
    // SAFETY: an entry of a hash is freed after a grace period.
    let sum = LOADS
        .get_ptr(LoadKey::new(cell, flow, state))
        .map_or(0, |sum| unsafe { *sum });
    // A race with a recount can leave a sum below zero.
    (sum as i64).max(0) as u64
}

/// Accounts for a flow that changes its state. State 0 stands for no flow.
#[inline(always)]
pub(crate) fn change(cell: u32, flow: &Flow, from: u32, to: u32) {
    if (from | to) & COUNTED != 0 && from != to {
        add(cell, flow, from, to);
    }
}

#[inline(never)]
fn add(cell: u32, flow: &Flow, from: u32, to: u32) {
    let (key, proto) = (LoadKey::new(cell, flow, from | to), flow.net_proto & 0xff);
    let difference = load(proto, to).wrapping_sub(load(proto, from));
    let sum = LOADS.get_ptr_mut(&key).or_else(|| {
        // Another CPU may insert it first.
        let _ = LOADS.insert(&key, 0u64, BPF_NOEXIST.into());
        LOADS.get_ptr_mut(&key)
    });
    if let Some(sum) = sum {
        // SAFETY: as above.
        unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(sum, difference) };
    }
}

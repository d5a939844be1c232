//! The load of each backend, for `lc` and `wlc`. netd recounts it, because the kernel evicts flows without notice.

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::{btf_maps::Array, macros::btf_map};
use ebpf_abi::{
    flow_state::{COUNTED, load},
    size,
};

#[btf_map(name = "loads")]
static LOADS: Array<u64, { size::BACKENDS as usize }> = Array::new();

#[inline(always)]
pub(crate) fn of(cell: u32) -> u64 {
    // A race with a recount can leave a sum below zero.
    LOADS.get(cell).map_or(0, |sum| (*sum as i64).max(0) as u64)
}

/// Accounts for a flow that changes its state. State 0 stands for no flow.
#[inline(always)]
pub(crate) fn change(cell: u32, proto: u32, from: u32, to: u32) {
    if (from | to) & COUNTED == 0 {
        return;
    }
    if let Some(sum) = LOADS.get_ptr_mut(cell) {
        let difference = load(proto, to).wrapping_sub(load(proto, from));
        // SAFETY: a cell of an array map lives as long as the map.
        unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(sum, difference) };
    }
}

//! Counts handled and dropped packets by reason, for `netctl status` and the metrics.
//!
//! A reason is one of the constants `C_*` (handled) and `D_*` (dropped) of `ebpf_abi`. It indexes a per-CPU
//! array.

use crate::{maps::COUNTERS, skb::SHOT};

/// Adds one to the counter for `reason`.
#[inline(always)]
pub(crate) fn count(reason: u32) {
    if let Some(counter) = COUNTERS.get_ptr_mut(reason) {
        // SAFETY: the cell is this CPU's own, and programs do not interrupt each other on one hook's path.
        unsafe { *counter += 1 }
    }
}

/// Counts a drop and returns the drop verdict.
#[inline(always)]
pub(crate) fn drop_packet(reason: u32) -> i32 {
    count(reason);
    SHOT
}

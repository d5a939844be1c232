//! A coarse clock for idle timeouts.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;

/// Returns the time since boot in *ticks* of 2^30 ns (1.07 s), the unit of the timestamps in the flow maps.
#[inline(always)]
pub(crate) fn now() -> u32 {
    // SAFETY: no arguments (Linux 5.11).
    unsafe { (bpf_ktime_get_coarse_ns() >> 30) as u32 }
}

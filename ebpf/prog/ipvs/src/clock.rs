//! The time by which entries expire.

use aya_ebpf::helpers::generated::bpf_ktime_get_ns;

/// Returns the time since boot in units of 1.07 s. They are compared with seconds, so a timeout never ends
/// early.
#[inline(always)]
pub(crate) fn now() -> u32 {
    // SAFETY: the helper takes no arguments, and has no preconditions.
    (unsafe { bpf_ktime_get_ns() } >> 30) as u32
}

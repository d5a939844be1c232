//! The marks with which a packet leaves the programs for the host's netfilter, and returns
//! (`netd/reconcile/src/ebpf/detour.rs`).

/// Asks netd's rules to send the packet back, unless it is the reply of a masqueraded flow.
pub const MARK_OUTBOUND: u32 = 0x6300_0000;
/// The rules have sent the packet back through the loopback.
pub const MARK_RETURNED: u32 = 0x6300_0001;

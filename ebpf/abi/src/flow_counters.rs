//! Traffic counters by service and backend, kept on the node that balances.
//!
//! The eBPF data path adds to the map `flow_counters`, and netd reads it for its metrics.

use crate::{Addr, C_REFUSED, D_NO_PORT, D_NOT_ALLOWED, D_SPOOF_WIRE};

/// Key of map `flow_counters`. Value: `u64`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct FlowCounterKey {
    /// Address of the backend; zeros if none was chosen.
    pub backend: Addr,
    /// `SvcVal::id` if no backend was chosen, else 0.
    pub service: u32,
    /// One of the constants below, or a reason in [`BY_SERVICE`].
    pub counter: u32,
}

/// New flows to a backend.
pub const CONNECTIONS: u32 = 0x100;
/// Bytes from clients to a backend, estimated by sampling.
pub const BYTES_IN: u32 = 0x101;
/// Bytes from a backend to its clients, estimated by sampling.
pub const BYTES_OUT: u32 = 0x102;
/// Retransmitted SYNs, which do not count as connections.
pub const REPEATED_SYNS: u32 = 0x103;

/// The reasons for drops that are counted by service or backend, as well as for the whole node.
pub const BY_SERVICE: &[u32] = &[C_REFUSED, D_SPOOF_WIRE, D_NO_PORT, D_NOT_ALLOWED];

/// The high half of `NodeCfg::flags` holds N: the programs measure one packet in N. With 0 they count only drops.
pub const SAMPLING_SHIFT: u32 = 16;

/// Entries of `flow_counters`. A backend with traffic takes about three for each address family.
pub const ENTRIES: u32 = 65_536;
/// Cells of `recent_syns`. A repeated SYN is recognised unless a later connection has taken its cell.
pub const RECENT_SYNS: u32 = 16_384;

const _: () = assert!(size_of::<FlowCounterKey>() == 24);

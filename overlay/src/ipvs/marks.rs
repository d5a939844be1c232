//! Packet marks within a sandbox. The top byte gives the kind of mark.

use ebpf_abi::ipvs::mark::KIND;
pub use ebpf_abi::ipvs::mark::{LEAD_BACK, OUTSIDE, OWN_SOURCE};
use model::NodeId;

use crate::tc_filter::MaskedMark;

/// Service marks. The low bits hold the log's index for (service, port, protocol).
pub const SERVICE: u32 = 0x6e00_0000;

/// In the host's namespace, marks replies that use a routing table other than `main`. The low bits hold those of the
/// table's number.
pub const ANSWER: u32 = 0x6c00_0000;

/// Mark of a packet that leaves by a table.
pub fn answer(table: u32) -> u32 {
    ANSWER | (table & !KIND)
}

/// Any mark of a kind.
pub const fn any(kind: u32) -> MaskedMark {
    MaskedMark {
        value: kind,
        mask: KIND,
    }
}

pub const fn exactly(value: u32) -> MaskedMark {
    MaskedMark { value, mask: u32::MAX }
}

/// The mark of packets that `node` has brought in from outside.
pub fn outside(node: NodeId) -> u32 {
    OUTSIDE | (node.0 as u32 & !KIND)
}

/// The mark of replies that return through `node`. Node ids are never reused, so marks wrap after 16 million ids.
pub fn lead_back(node: NodeId) -> u32 {
    LEAD_BACK | (node.0 as u32 & !KIND)
}

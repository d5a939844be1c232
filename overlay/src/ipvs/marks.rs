//! The packet marks (fwmarks) of the IPVS data path, which tc filters and policy rules match.
//!
//! A mark's top byte gives its kind. The low 24 bits identify a service, a node or a routing table.
//! docs/design/datapaths.md lists all kinds.

use ebpf_abi::ipvs::mark::KIND;
pub use ebpf_abi::ipvs::mark::{LEAD_BACK, OUTSIDE, OWN_SOURCE};
use model::NodeId;

use crate::tc_filter::MaskedMark;

/// Marks packets that IPVS must balance. The low bits hold the index that the cluster has assigned to the
/// service's port and protocol.
pub const SERVICE: u32 = 0x6e00_0000;

/// In the host's namespace, marks replies that use a routing table other than `main`. The low bits hold those of the
/// table's number.
pub const ANSWER: u32 = 0x6c00_0000;

/// The mark of replies that the host must route by `table`.
pub fn reply_by_table(table: u32) -> u32 {
    ANSWER | (table & !KIND)
}

/// Matches every mark of one kind, such as [`SERVICE`].
pub const fn any(kind: u32) -> MaskedMark {
    MaskedMark {
        value: kind,
        mask: KIND,
    }
}

/// Matches only the mark `value`.
pub const fn exactly(value: u32) -> MaskedMark {
    MaskedMark { value, mask: u32::MAX }
}

/// The mark of packets that `node` has brought in from outside.
pub fn entered_via_node(node: NodeId) -> u32 {
    OUTSIDE | (node.0 as u32 & !KIND)
}

/// The mark of replies that return through `node`. Node ids are never reused, so marks wrap after 16 million ids.
pub fn reply_via_node(node: NodeId) -> u32 {
    LEAD_BACK | (node.0 as u32 & !KIND)
}

//! Packet marks within a sandbox. The top byte gives the kind of mark.

use model::NodeId;

use crate::tc_filter::MaskedMark;

/// Mask of the kind.
const KIND: u32 = 0xff00_0000;
/// Service marks. The low bits hold the log's index for (service, port, protocol).
pub const SERVICE: u32 = 0x6e00_0000;
/// Marks external connections that entered through another node, and their replies. The low bits hold the node id.
pub const LEAD_BACK: u32 = 0x6f00_0000;

/// Marks an external packet that entered through another node, so that the filters at a task's veth skip it.
pub const OUTSIDE: u32 = 0x6d00_0000;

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

/// The mark of connections that entered through `node`. Node ids are never reused, so marks wrap after 16 million ids.
pub fn lead_back(node: NodeId) -> u32 {
    LEAD_BACK | (node.0 as u32 & !KIND)
}

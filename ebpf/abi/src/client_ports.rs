//! Layouts and numbers for flows whose client port is *moved*, that is, replaced on the way to the task.
//!
//! docs/design/datapaths.md, "Colliding flows", explains when that happens. Addresses and ports are in network byte
//! order, unless an item says otherwise.

use core::ops::Range;

/// The preferred ports of moved flows, in host byte order. They lie below Linux's ephemeral range, so that they take
/// no port from the client's later flows.
pub const MOVED_PORTS: Range<u16> = 1024..32_768;
/// The same for flows from a privileged port, which a backend may require.
const MOVED_PRIVILEGED_PORTS: Range<u16> = 512..1024;

/// Flag of a [`RevVal`](crate::RevVal): the flow goes straight to its task, and only its client port is translated.
pub const REV_DIRECT: u16 = 0x800;

/// The most entries of the flow program's `destination_table`, and of its `node_ranges`.
pub const MAX_DESTINATIONS: usize = 524_288;
/// Cells of the flow program's arrays `watched` and `has_moved`.
pub const ADDRESS_CELLS: usize = 1 << 14;

/// Value of `destination_table`: where the flows to an address, or to one of its ports, can end.
///
/// The key is a [`TargetKey`](crate::ipvs::TargetKey). Port and protocol 0 stand for all other ports.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Destination {
    /// The index of a service. Flows can meet at a task only if their destinations have the same.
    pub service: u32,
    /// The port at the task, or 0 if it stays unchanged.
    pub target: u16,
    /// 1 if the address is a task's own, else 0.
    pub is_task: u8,
    /// 1 if some tasks have another target, as during an update. No claim covers these, so each new flow moves.
    pub has_other_targets: u8,
}

const _: () = assert!(size_of::<Destination>() == 8);

/// Returns the cell of an address, given its last word. Several addresses may share a cell.
#[inline(always)]
pub const fn address_cell(last_word: u32) -> u32 {
    scatter(last_word) >> (32 - ADDRESS_CELLS.ilog2())
}

/// Hashes an address and a further word.
#[inline(always)]
pub const fn hash_address(address: &[u32; 4], word: u32) -> u32 {
    let prefix = scatter(scatter(scatter(address[0]) ^ address[1]) ^ address[2]);
    scatter(scatter(prefix ^ address[3]) ^ word)
}

/// Returns the port to which a flow moves if it can. `salt` is a hash of its destination.
///
/// The result is never `own_port`, and differs for all ports of Linux's ephemeral range. So the flows of one client
/// to one destination do not compete.
#[inline(always)]
pub const fn preferred_port(own_port: u16, salt: u32) -> u16 {
    if u16::from_be(own_port) < MOVED_PRIVILEGED_PORTS.end {
        shift_into(MOVED_PRIVILEGED_PORTS, own_port, salt)
    } else {
        shift_into(MOVED_PORTS, own_port, salt)
    }
}

#[inline(always)]
const fn shift_into(ports: Range<u16>, own_port: u16, salt: u32) -> u16 {
    let first = ports.start as u32;
    let count = ports.end as u32 - first;
    let distance = 1 + salt % (count - 1);
    let position = (u16::from_be(own_port) as u32 + count - first + distance) % count;
    ((first + position) as u16).to_be()
}

/// Multiplies by 2^32 divided by the golden ratio, and folds the well-mixed high bits into the low ones.
#[inline(always)]
const fn scatter(word: u32) -> u32 {
    let product = word.wrapping_mul(0x9e37_79b1);
    product ^ (product >> 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ephemeral_port_prefers_a_port_of_its_own() {
        for salt in [0, 1, 31_742, 31_743, u32::MAX] {
            let mut is_taken = [false; MOVED_PORTS.end as usize];
            for own in 0..=u16::MAX {
                let moved = u16::from_be(preferred_port(own.to_be(), salt));
                let expected = if own < 1024 {
                    MOVED_PRIVILEGED_PORTS
                } else {
                    MOVED_PORTS
                };
                assert!(moved != own && expected.contains(&moved), "{own} moves to {moved}");
                if (32_768..61_000).contains(&own) {
                    assert!(!core::mem::replace(&mut is_taken[usize::from(moved)], true));
                }
            }
        }
    }
}

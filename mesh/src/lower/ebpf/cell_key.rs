//! The key by which a plan matches a wanted backend with its element ("cell") of the BPF array `backends`.

use crate::desired::Backend;

/// A backend's network and MAC.
///
/// The MAC is stored as an integer, which compares much faster than an array. A large plan spends most of its time
/// comparing these keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CellKey {
    pub(super) vni: u32,
    mac: u64,
}

impl CellKey {
    fn new(vni: u32, [high, middle, low]: ebpf_abi::Mac) -> CellKey {
        let mac = u64::from(high) << 32 | u64::from(middle) << 16 | u64::from(low);
        CellKey { vni, mac }
    }

    /// The key of a wanted backend.
    pub(super) fn of(backend: &Backend) -> CellKey {
        CellKey::new(backend.vni.get(), ebpf_abi::mac(backend.mac.0))
    }

    /// The key of a backend in the kernel's layout.
    pub(super) fn of_cell(cell: &ebpf_abi::Backend) -> CellKey {
        CellKey::new(cell.vni, cell.mac)
    }
}

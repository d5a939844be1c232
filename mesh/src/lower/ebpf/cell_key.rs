//! Identifies a backend in `backends`.

use crate::desired::Backend;

/// A network and a MAC. Two numbers compare much faster than the bytes, and a large plan does little else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CellKey {
    pub(super) vni: u32,
    mac: u64,
}

impl CellKey {
    fn new(vni: u32, [a, b, c]: ebpf_abi::Mac) -> CellKey {
        let mac = u64::from(a) << 32 | u64::from(b) << 16 | u64::from(c);
        CellKey { vni, mac }
    }

    pub(super) fn of(backend: &Backend) -> CellKey {
        CellKey::new(backend.vni.get(), ebpf_abi::mac(backend.mac.0))
    }

    pub(super) fn of_cell(cell: &ebpf_abi::Backend) -> CellKey {
        CellKey::new(cell.vni, cell.mac)
    }
}

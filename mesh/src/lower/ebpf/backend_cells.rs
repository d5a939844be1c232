//! Assigns each backend an index, its *cell*, in the BPF array `backends`.
//!
//! Lookup tables and tracked flows refer to a backend by its cell. So an unwanted backend is first *retired*, which
//! stops its traffic. Its cell is free only after the *purge*, which deletes its flows.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::{BACKEND_GONE, Backend};

use super::{
    cell_key::CellKey,
    desired::DesiredMaps,
    maps::{ObservedMaps, PurgedBackend},
};
use crate::desired::MeshProblem;

/// The cells of wanted backends, and those to retire.
#[derive(Debug, Default)]
pub(super) struct Cells {
    /// Wanted backends that have a cell.
    pub(super) assigned: BTreeMap<CellKey, u32>,
    /// Cells whose backend is not wanted, not yet purged.
    pub(super) gone: Vec<PurgedBackend>,
}

impl Cells {
    /// Assigns a cell to each desired backend, and adds to `problems` if the array is full.
    ///
    /// A backend keeps its cell, even a retired one. New backends get the lowest cells that were free before this plan.
    /// Cells freed now are not reused, because flows refer to them until the purge.
    pub(super) fn assign(desired: &DesiredMaps, observed: &ObservedMaps, problems: &mut BTreeSet<MeshProblem>) -> Self {
        let size = observed.sizes.backends;
        let occupied = (0..size).zip(observed.backends.iter().copied());
        let occupied: Vec<(u32, Backend)> = occupied.filter(|(_, backend)| *backend != Backend::default()).collect();
        let used: BTreeSet<u32> = occupied.iter().map(|(cell, _)| *cell).collect();

        // Cell 0 is never used, so that a zeroed lookup table names no backend.
        let free = (1..size).filter(|cell| !used.contains(cell));
        Cells::assign_among(desired, occupied, free, size, problems)
    }

    /// Like `assign`, but searches only the `occupied` cells and allocates from `free`. Both must be ascending.
    pub(super) fn assign_among(
        desired: &DesiredMaps,
        occupied: impl IntoIterator<Item = (u32, Backend)>,
        mut free: impl Iterator<Item = u32>,
        size: u32,
        problems: &mut BTreeSet<MeshProblem>,
    ) -> Self {
        let mut cells = Cells::default();
        for (cell, backend) in occupied {
            let key = CellKey::of_cell(&backend);
            if cell > 0 && desired.backends.contains_key(&key) && !cells.assigned.contains_key(&key) {
                cells.assigned.insert(key, cell);
            } else {
                cells.gone.push(PurgedBackend { cell, backend });
            }
        }

        for key in desired.backends.keys() {
            if cells.assigned.contains_key(key) {
                continue;
            }
            match free.next() {
                Some(cell) => {
                    cells.assigned.insert(*key, cell);
                }
                None => {
                    problems.insert(MeshProblem::Full {
                        map: "backends",
                        size,
                        what: format!("a backend of network {}", key.vni),
                    });
                }
            }
        }
        cells
    }
}

/// The value of a retired cell: it gets no traffic, and its flows await the purge.
pub(super) fn mark_retired(backend: Backend) -> Backend {
    Backend {
        state: BACKEND_GONE,
        ..backend
    }
}

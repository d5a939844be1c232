//! Assigns backends to cells of `backends`.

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
    pub(super) at: BTreeMap<CellKey, u32>,
    /// Cells whose backend is not wanted, not yet purged.
    pub(super) gone: Vec<PurgedBackend>,
}

impl Cells {
    /// A backend keeps its cell, even a retired one. New backends get the lowest cells that were free before this plan.
    /// Cells freed now are not reused, because flows refer to them until the purge.
    pub(super) fn assign(desired: &DesiredMaps, observed: &ObservedMaps, problems: &mut BTreeSet<MeshProblem>) -> Self {
        let size = observed.sizes.backends;
        let there = (0..size).zip(observed.backends.iter().copied());
        let there: Vec<(u32, Backend)> = there.filter(|(_, held)| *held != Backend::default()).collect();
        let used: BTreeSet<u32> = there.iter().map(|(cell, _)| *cell).collect();
        let free = (1..size).filter(|cell| !used.contains(cell));
        Cells::among(desired, there, free, size, problems)
    }

    /// Like `assign`, but searches only the occupied cells `there` and allocates from `free`. Both must be ascending.
    pub(super) fn among(
        desired: &DesiredMaps,
        there: impl IntoIterator<Item = (u32, Backend)>,
        mut free: impl Iterator<Item = u32>,
        size: u32,
        problems: &mut BTreeSet<MeshProblem>,
    ) -> Self {
        let mut out = Cells::default();
        for (cell, backend) in there {
            let key = CellKey::of_cell(&backend);
            if cell > 0 && desired.backends.contains_key(&key) && !out.at.contains_key(&key) {
                out.at.insert(key, cell);
            } else {
                out.gone.push(PurgedBackend { cell, backend });
            }
        }
        for key in desired.backends.keys() {
            if out.at.contains_key(key) {
                continue;
            }
            match free.next() {
                Some(cell) => drop(out.at.insert(*key, cell)),
                None => {
                    problems.insert(MeshProblem::Full {
                        map: "backends",
                        size,
                        what: format!("a backend of network {}", key.vni),
                    });
                }
            }
        }
        out
    }
}

/// The value of a retired cell: it gets no traffic, and its flows await the purge.
pub(super) fn retired(held: Backend) -> Backend {
    Backend {
        state: BACKEND_GONE,
        ..held
    }
}

//! Which backend has which cell of `backends`.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::{BACKEND_GONE, Backend};

use super::{
    desired::{CellKey, DesiredMaps},
    maps::{ObservedMaps, PurgedBackend},
};
use crate::desired::MeshProblem;

/// Where backends are, and what becomes of the cells that nobody wants.
#[derive(Debug, Default)]
pub(super) struct Cells {
    /// Wanted backends that have a cell.
    pub(super) at: BTreeMap<CellKey, u32>,
    /// Cells whose backend is not wanted, not yet purged.
    pub(super) gone: Vec<PurgedBackend>,
}

impl Cells {
    /// A backend found in a cell keeps it, also when it was on its way out; the others get the lowest cells that were
    /// free before this plan. A cell that becomes free now is not given out: flows still name it until they are purged.
    pub(super) fn assign(desired: &DesiredMaps, observed: &ObservedMaps, problems: &mut BTreeSet<MeshProblem>) -> Self {
        let size = observed.sizes.backends;
        let there = (0..size).zip(observed.backends.iter().copied());
        let there: Vec<(u32, Backend)> = there.filter(|(_, held)| *held != Backend::default()).collect();
        let used: BTreeSet<u32> = there.iter().map(|(cell, _)| *cell).collect();
        let free = (1..size).filter(|cell| !used.contains(cell));
        Cells::among(desired, there, free, size, problems)
    }

    /// The same where `there` are the cells that the wanted backends and those that go may have, and `free` the free ones,
    /// both ascending.
    pub(super) fn among(
        desired: &DesiredMaps,
        there: impl IntoIterator<Item = (u32, Backend)>,
        mut free: impl Iterator<Item = u32>,
        size: u32,
        problems: &mut BTreeSet<MeshProblem>,
    ) -> Self {
        let mut out = Cells::default();
        for (cell, backend) in there {
            let key = (backend.vni, backend.mac);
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
                        what: format!("a backend of network {}", key.0),
                    });
                }
            }
        }
        out
    }
}

/// A cell on its way out: nobody is sent to it, its flows are still to be purged.
pub(super) fn retired(held: Backend) -> Backend {
    Backend {
        state: BACKEND_GONE,
        ..held
    }
}

//! An indexed copy of the maps, for planning changes to a few services without visiting the others.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::{Backend, SvcVal};

use super::{
    backend_cells::Cells,
    cell_key::CellKey,
    desired::DesiredMaps,
    free_ranges::Space,
    maglev_rows,
    maps::{MapStep, ObservedMaps},
    plan::steps,
};
use crate::desired::DesiredMesh;

/// The maps after a plan that had no problems.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedMaps {
    observed: ObservedMaps,
    /// The cell of each backend.
    cells: BTreeMap<CellKey, u32>,
    free_cells: Space,
    /// Cells of `lut` that no service names.
    free: Space,
    /// Reference count of each row, keyed by offset and length.
    rows: BTreeMap<(u32, u32), u32>,
    /// Backends of several services.
    shared: BTreeSet<CellKey>,
}

impl AppliedMaps {
    /// `observed` must already match `wanted`.
    pub fn new(wanted: &DesiredMesh, observed: ObservedMaps) -> AppliedMaps {
        let mut out = AppliedMaps {
            cells: BTreeMap::new(),
            free_cells: Space::new(observed.sizes.backends),
            free: Space::new(observed.sizes.lut),
            rows: BTreeMap::new(),
            shared: shared(wanted),
            observed,
        };
        // Cell 0 is never used.
        out.free_cells.block(0, 1);
        for (cell, held) in (0..).zip(&out.observed.backends) {
            if *held != Backend::default() {
                out.cells.insert(CellKey::of_cell(held), cell);
                out.free_cells.block(cell, 1);
            }
        }
        for row in out.observed.services.values() {
            *out.rows.entry((row.lut_off, row.lut_len)).or_default() += 1;
            out.free.block(row.lut_off, row.lut_len);
        }
        out
    }

    /// Plans the change of a few services from `before` to `after`. Returns `None` if it affects other services or has
    /// a problem; use the full `plan` then.
    pub fn plan(&self, before: &DesiredMesh, after: &DesiredMesh) -> Option<Vec<MapStep>> {
        let (had, desired) = (DesiredMaps::new(before), DesiredMaps::new(after));
        let there = &self.observed;
        let new_key = |key| !had.keys.contains_key(key) && there.services.contains_key(key);
        let new_target = |key| !had.targets.contains_key(key) && there.targets.contains_key(key);
        let new_option = |key| !had.options.contains_key(key) && there.options.contains_key(key);
        let new_backend = |key| !had.backends.contains_key(key) && self.cells.contains_key(key);
        if !had.problems.is_empty()
            || !desired.problems.is_empty()
            || !shared(after).is_empty()
            || had.backends.keys().any(|key| self.shared.contains(key))
            || desired.keys.keys().any(new_key)
            || desired.targets.keys().any(new_target)
            || desired.options.keys().any(new_option)
            || desired.backends.keys().any(new_backend)
        {
            return None;
        }
        let mut problems = BTreeSet::new();
        let cells: BTreeSet<u32> = had
            .backends
            .keys()
            .filter_map(|key| self.cells.get(key))
            .copied()
            .collect();
        let cells = cells.into_iter().map(|cell| (cell, there.backend(cell)));
        let size = there.sizes.backends;
        let cells = Cells::among(&desired, cells, self.free_cells.iter(), size, &mut problems);
        let named: Vec<SvcVal> = had
            .keys
            .keys()
            .filter_map(|key| there.services.get(key))
            .copied()
            .collect();
        let mut space = self.free.clone();
        for row in &named {
            space.free(row.lut_off, row.lut_len);
        }
        let rows = maglev_rows::assign(&desired, there, &cells, space, &named, &mut problems);
        let services = had.keys.keys().filter(|key| there.services.contains_key(key));
        let targets = had.targets.keys().filter(|key| there.targets.contains_key(key));
        let steps = steps(
            &desired,
            there,
            &cells,
            &rows,
            (services, targets, had.options.keys()),
            &mut problems,
        );
        problems.is_empty().then_some(steps)
    }

    /// Records an applied step.
    pub fn apply(&mut self, step: &MapStep) {
        match step {
            MapStep::Backend { cell, value } => {
                let old = self.observed.backend(*cell);
                if old != Backend::default() {
                    self.cells.remove(&CellKey::of_cell(&old));
                    self.free_cells.free(*cell, 1);
                }
                if *value != Backend::default() {
                    self.cells.insert(CellKey::of_cell(value), *cell);
                    self.free_cells.block(*cell, 1);
                }
            }
            MapStep::Service { key, value } => {
                *self.rows.entry((value.lut_off, value.lut_len)).or_default() += 1;
                self.free.block(value.lut_off, value.lut_len);
                let old = self.observed.services.get(key).copied();
                self.let_go(old);
            }
            MapStep::RemoveService { key } => {
                let old = self.observed.services.get(key).copied();
                self.let_go(old);
            }
            MapStep::Lut { .. }
            | MapStep::Target { .. }
            | MapStep::RemoveTarget { .. }
            | MapStep::Option { .. }
            | MapStep::RemoveOption { .. }
            | MapStep::Purge { .. } => {}
        }
        self.observed.apply(step);
    }

    /// Drops an entry's reference to its row.
    fn let_go(&mut self, entry: Option<SvcVal>) {
        let Some(row) = entry.map(|e| (e.lut_off, e.lut_len)) else {
            return;
        };
        if let Some(count) = self.rows.get_mut(&row) {
            *count -= 1;
            if *count == 0 {
                self.rows.remove(&row);
                self.free.free(row.0, row.1);
            }
        }
    }

    pub fn observed(&self) -> &ObservedMaps {
        &self.observed
    }
}

/// Backends of more than one service.
fn shared(wanted: &DesiredMesh) -> BTreeSet<CellKey> {
    let mut seen = BTreeSet::new();
    let all = wanted.services.values().flat_map(|s| s.backends.values());
    all.map(CellKey::of).filter(|key| !seen.insert(*key)).collect()
}

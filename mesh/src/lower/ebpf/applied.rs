//! An indexed copy of the maps, for planning changes to a few services without visiting the others.
//!
//! The reconciler creates it after a full plan, and keeps it current with [`AppliedMaps::apply`]. A *cell* is an
//! element of an array map. A *row* is the range of cells in the lookup table `lut` from which a service picks.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::{Backend, SvcKey, SvcVal};

use super::{
    backend_cells::Cells,
    cell_key::CellKey,
    desired::{BackendFilter, DesiredMaps},
    free_ranges::FreeRanges,
    maglev_rows,
    maps::{MapStep, ObservedMaps},
    plan::{OldKeys, plan_steps},
};
use crate::desired::{BackendId, ChangedBackends, DesiredMesh};

/// The maps after a plan that had no problems.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedMaps {
    observed: ObservedMaps,
    /// The cell of each backend.
    cells: BTreeMap<CellKey, u32>,
    /// The unused cells of `backends`.
    free_cells: FreeRanges,
    /// Cells of `lut` that no service names.
    free_lut: FreeRanges,
    /// Reference count of each row, keyed by offset and length.
    rows: BTreeMap<(u32, u32), u32>,
    /// Backends of several services.
    shared: BTreeSet<CellKey>,
}

impl AppliedMaps {
    /// Indexes `observed`, which must already match `wanted`.
    pub fn new(wanted: &DesiredMesh, observed: ObservedMaps) -> AppliedMaps {
        let mut applied = AppliedMaps {
            cells: BTreeMap::new(),
            free_cells: FreeRanges::new(observed.sizes.backends),
            free_lut: FreeRanges::new(observed.sizes.lut),
            rows: BTreeMap::new(),
            shared: shared_backends(wanted, &|_, _| true),
            observed,
        };

        // Cell 0 is never used.
        applied.free_cells.mark_used(0, 1);
        for (cell, backend) in (0..).zip(&applied.observed.backends) {
            if *backend != Backend::default() {
                applied.cells.insert(CellKey::of_cell(backend), cell);
                applied.free_cells.mark_used(cell, 1);
            }
        }

        for row in applied.observed.services.values() {
            *applied.rows.entry((row.lut_off, row.lut_len)).or_default() += 1;
            applied.free_lut.mark_used(row.lut_off, row.lut_len);
        }
        applied
    }

    /// Plans the change of a few services from `before` to `after`. Returns `None` if it affects other services or has
    /// a problem; use the full `plan` then.
    ///
    /// Backends that are the same in both only take their places in the rows.
    pub fn plan(&self, before: &DesiredMesh, after: &DesiredMesh) -> Option<Vec<MapStep>> {
        let changed = ChangedBackends::between(before, after);
        let is_changed = |index, id: &BackendId| changed.contains(index, id);
        let old = DesiredMaps::for_backends(before, &is_changed);
        let new = DesiredMaps::for_backends(after, &is_changed);
        if !old.problems.is_empty() || !new.problems.is_empty() {
            return None;
        }
        let shares_backends =
            !shared_backends(after, &is_changed).is_empty() || old.backends.keys().any(|key| self.shared.contains(key));
        if shares_backends || self.collides_with_other_services(&old, &new) {
            return None;
        }

        let observed = &self.observed;
        let mut problems = BTreeSet::new();
        let old_cells: BTreeSet<u32> = old
            .backends
            .keys()
            .filter_map(|key| self.cells.get(key))
            .copied()
            .collect();
        let occupied = old_cells.into_iter().map(|cell| (cell, observed.backend(cell)));
        let cells = Cells::assign_among(
            &new,
            occupied,
            self.free_cells.iter(),
            observed.sizes.backends,
            &mut problems,
        );

        // The changed services may keep their own rows, so these count as free.
        let old_entries: Vec<SvcVal> = old
            .services
            .keys()
            .filter_map(|key| observed.services.get(key))
            .copied()
            .collect();
        let mut free_lut = self.free_lut.clone();
        for entry in &old_entries {
            free_lut.free(entry.lut_off, entry.lut_len);
        }
        let cell_of = |key: &CellKey| cells.assigned.get(key).or_else(|| self.cells.get(key)).copied();
        let rows = maglev_rows::assign_rows(&new, observed, &cell_of, free_lut, &old_entries, &mut problems);

        let old_keys = OldKeys {
            services: &mut old.services.keys().filter(|key| observed.services.contains_key(key)),
            targets: &mut old.targets.keys().filter(|key| observed.targets.contains_key(key)),
            options: &mut old.options.keys(),
        };
        let steps = plan_steps(&new, observed, &cells, &rows, old_keys, &mut problems);
        problems.is_empty().then_some(steps)
    }

    fn collides_with_other_services(&self, old: &DesiredMaps, new: &DesiredMaps) -> bool {
        adds_existing_key(&old.services, &new.services, &self.observed.services)
            || adds_existing_key(&old.targets, &new.targets, &self.observed.targets)
            || adds_existing_key(&old.options, &new.options, &self.observed.options)
            || adds_existing_key(&old.backends, &new.backends, &self.cells)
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
                    self.free_cells.mark_used(*cell, 1);
                }
            }
            MapStep::Service { key, value } => {
                *self.rows.entry((value.lut_off, value.lut_len)).or_default() += 1;
                self.free_lut.mark_used(value.lut_off, value.lut_len);
                self.release_row(key);
            }
            MapStep::RemoveService { key } => {
                self.release_row(key);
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

    /// Drops the reference of the current entry at `key` to its row, and frees the row if that was the last one.
    fn release_row(&mut self, key: &SvcKey) {
        let Some(entry) = self.observed.services.get(key) else {
            return;
        };
        let row = (entry.lut_off, entry.lut_len);
        if let Some(count) = self.rows.get_mut(&row) {
            *count -= 1;
            if *count == 0 {
                self.rows.remove(&row);
                self.free_lut.free(entry.lut_off, entry.lut_len);
            }
        }
    }

    pub fn observed(&self) -> &ObservedMaps {
        &self.observed
    }
}

/// Whether `new` has a key that is in `existing` although `old` did not put it there.
fn adds_existing_key<K: Ord, V, W>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>, existing: &BTreeMap<K, W>) -> bool {
    new.keys()
        .any(|key| !old.contains_key(key) && existing.contains_key(key))
}

/// Those of the selected backends that belong to more than one service.
fn shared_backends(wanted: &DesiredMesh, is_selected: BackendFilter<'_>) -> BTreeSet<CellKey> {
    let mut visited = BTreeSet::new();
    let mut shared = BTreeSet::new();
    for (index, service) in &wanted.services {
        for (_, backend) in service.backends.iter().filter(|(id, _)| is_selected(*index, id)) {
            let key = CellKey::of(backend);
            if !visited.insert(key) {
                shared.insert(key);
            }
        }
    }
    shared
}

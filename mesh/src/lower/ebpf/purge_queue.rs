//! Collects retired backends, so that one walk over the maps of flows purges many.

use std::collections::BTreeMap;

use ebpf_abi::Backend;

use super::{
    cell_key::CellKey,
    maps::{MapStep, PurgedBackend},
};
use crate::desired::DesiredMesh;

/// Backends that get no traffic, and still have their cells and flows. A full plan finds them in the maps.
#[derive(Debug, Default)]
pub struct PurgeQueue(BTreeMap<CellKey, PurgedBackend>);

impl PurgeQueue {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the purge, and the freeing of its cells, off the end of a plan.
    pub fn defer(&mut self, steps: &mut Vec<MapStep>) {
        let purge = steps.iter().position(|step| matches!(step, MapStep::Purge { .. }));
        if let Some(MapStep::Purge { gone }) = purge.and_then(|at| steps.drain(at..).next()) {
            self.0
                .extend(gone.into_iter().map(|g| (CellKey::of_cell(&g.backend), g)));
        }
    }

    /// Whether a wanted backend would inherit flows. The purge must precede its plan then.
    pub fn blocks(&self, wanted: &DesiredMesh) -> bool {
        let mut backends = wanted.services.values().flat_map(|s| s.backends.values());
        backends.any(|b| self.0.contains_key(&CellKey::of(b)))
    }

    /// Empties the queue, and returns the deferred steps.
    pub fn take(&mut self) -> Vec<MapStep> {
        let gone: Vec<PurgedBackend> = std::mem::take(&mut self.0).into_values().collect();
        let purge = (!gone.is_empty()).then(|| MapStep::Purge { gone: gone.clone() });
        let free = gone.iter().map(|g| MapStep::Backend {
            cell: g.cell,
            value: Backend::default(),
        });
        purge.into_iter().chain(free).collect()
    }
}

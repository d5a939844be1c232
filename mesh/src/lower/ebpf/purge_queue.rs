//! Batches the deletion of removed backends' flows.
//!
//! Such a *purge* walks the whole flow tables, however few backends it is for. So the reconciler takes it out of
//! each plan, and later runs one purge for many backends.

use std::collections::BTreeMap;

use ebpf_abi::Backend;

use super::{
    cell_key::CellKey,
    maps::{MapStep, PurgedBackend},
};
use crate::desired::DesiredMesh;

/// Removed backends that get no traffic, but still have their flows and their cell in the array `backends`.
///
/// Dropping the queue loses nothing, because a full plan finds these backends in the maps.
#[derive(Debug, Default)]
pub struct PurgeQueue(BTreeMap<CellKey, PurgedBackend>);

impl PurgeQueue {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the purge, and the freeing of its cells, off the end of a plan.
    pub fn defer(&mut self, steps: &mut Vec<MapStep>) {
        let Some(position) = steps.iter().position(|step| matches!(step, MapStep::Purge { .. })) else {
            return;
        };
        if let MapStep::Purge { gone } = &steps[position] {
            for purged in gone {
                self.0.insert(CellKey::of_cell(&purged.backend), *purged);
            }
        }
        steps.truncate(position);
    }

    /// Whether a backend of `wanted` has the network and MAC of a queued one. It would inherit that one's flows, so
    /// the purge must run before `wanted` is planned.
    pub fn conflicts_with(&self, wanted: &DesiredMesh) -> bool {
        let mut backends = wanted.services.values().flat_map(|service| service.backends.values());
        !self.is_empty() && backends.any(|backend| self.0.contains_key(&CellKey::of(backend)))
    }

    /// Empties the queue, and returns the deferred steps.
    pub fn take(&mut self) -> Vec<MapStep> {
        let gone: Vec<PurgedBackend> = std::mem::take(&mut self.0).into_values().collect();
        purge_steps(&gone)
    }
}

/// The steps that purge the flows of `gone`, and then free their cells.
pub(super) fn purge_steps(gone: &[PurgedBackend]) -> Vec<MapStep> {
    if gone.is_empty() {
        return Vec::new();
    }

    let mut steps = vec![MapStep::Purge { gone: gone.to_vec() }];
    steps.extend(gone.iter().map(|purged| MapStep::Backend {
        cell: purged.cell,
        value: Backend::default(),
    }));
    steps
}

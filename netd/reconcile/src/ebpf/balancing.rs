//! Reads and writes the maps of services, backends and lookup tables.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use ebpf_abi::{Backend, SvcKey, SvcVal};
use kernel::bpf::{BpfError, DataPath};
use mesh::ebpf::{AppliedMaps, MapStep, ObservedMaps, PurgeQueue};

use crate::{
    desired::{MeshFollower, ViewInputs},
    error::KernelError,
    map_growth::MapGrowth,
    outcome::PassOutcome,
};

/// A purge walks all flows. The pause between two grows by this much with each backend, up to the limit.
const PURGE_PAUSE_PER_BACKEND: Duration = Duration::from_micros(50);
const PURGE_PAUSE_LIMIT: Duration = Duration::from_secs(5);

/// Maps that match a view, so that the next pass handles only changed services.
pub(super) struct Balanced {
    mesh: MeshFollower,
    applied: AppliedMaps,
    retired: PurgeQueue,
    next_purge: Instant,
}

impl Balanced {
    /// Writes all services. Returns `None` if something was left out.
    pub(super) fn write(
        dp: &mut DataPath,
        growth: &mut MapGrowth,
        view: ViewInputs,
        only_add: bool,
        outcome: &mut PassOutcome,
    ) -> Result<Option<Balanced>, KernelError> {
        let (mesh, problems) = (MeshFollower::new(view), outcome.problems.len());
        let wanted = mesh.whole();
        let observed = apply_balancing(dp, growth, &wanted, only_add, outcome)?;
        Ok((!only_add && outcome.problems.len() == problems).then(|| Balanced {
            mesh,
            applied: AppliedMaps::new(&wanted, observed),
            retired: PurgeQueue::default(),
            next_purge: Instant::now(),
        }))
    }

    pub(super) fn view(&self) -> &ViewInputs {
        self.mesh.view()
    }

    /// Writes the changed services. Returns `None` if all must be planned.
    pub(super) fn follow(
        mut self,
        dp: &mut DataPath,
        now: &ViewInputs,
        outcome: &mut PassOutcome,
    ) -> Result<Option<Balanced>, BpfError> {
        // The next local holder of an address may be no backend, and must not meet old flows either.
        let has_same_endpoints = now.host.ifindex == self.view().host.ifindex;
        let change = self.mesh.follow(now);
        if change.as_ref().is_none_or(|change| self.retired.blocks(&change.after)) {
            self.purge(dp, outcome)?;
        }
        let Some(mut steps) = change.and_then(|change| self.applied.plan(&change.before, &change.after)) else {
            return Ok(None);
        };
        self.retired.defer(&mut steps);
        self.apply(dp, &steps, outcome)?;
        if !has_same_endpoints || self.next_purge <= Instant::now() {
            self.purge(dp, outcome)?;
        }
        Ok(Some(self))
    }

    /// When a pass is due for the flows of removed backends.
    pub(super) fn purge_due(&self) -> Option<Instant> {
        (!self.retired.is_empty()).then_some(self.next_purge)
    }

    fn purge(&mut self, dp: &mut DataPath, outcome: &mut PassOutcome) -> Result<(), BpfError> {
        let steps = self.retired.take();
        if !steps.is_empty() {
            let pause = PURGE_PAUSE_PER_BACKEND * dp.backends.get_all().len() as u32;
            self.next_purge = Instant::now() + pause.min(PURGE_PAUSE_LIMIT);
        }
        self.apply(dp, &steps, outcome)
    }

    fn apply(&mut self, dp: &mut DataPath, steps: &[MapStep], outcome: &mut PassOutcome) -> Result<(), BpfError> {
        for step in steps {
            outcome.writes += apply_step(dp, step)?;
            self.applied.apply(step);
        }
        Ok(())
    }

    pub(super) fn warning(&self) -> Option<String> {
        let cells = self.applied.observed().longest_row?;
        Some(format!(
            "large services are balanced less evenly, and not as on other nodes: map `lut` has room for only {cells} cells each; hint: raise datapath.lookup_cells in netd's configuration, or use --lb rr, which needs one cell for each task"
        ))
    }
}

/// Writes all services, backends and lookup tables. Returns the resulting map contents.
fn apply_balancing(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    wanted: &mesh::DesiredMesh,
    only_add: bool,
    outcome: &mut PassOutcome,
) -> Result<ObservedMaps, KernelError> {
    let longest_row = growth.grow_for_mesh(dp, wanted, outcome);
    let mut observed = observe_balancing_maps(dp, longest_row);
    let mut plan = mesh::ebpf::plan(wanted, &observed);
    while growth.grow_for_services(dp, &plan.problems, outcome) {
        observed.sizes = dp.sizes();
        plan = mesh::ebpf::plan(wanted, &observed);
    }
    let plan = if only_add { plan.additions(&observed) } else { plan };
    outcome.record_mesh(&plan.problems);
    for step in &plan.steps {
        outcome.writes += apply_step(dp, step)?;
        observed.apply(step);
    }
    Ok(observed)
}

/// Applies a step. Returns the number of writes.
fn apply_step(dp: &mut DataPath, step: &MapStep) -> Result<u64, BpfError> {
    tracing::debug!("mesh: {}", summarize_step(step));
    Ok(match step {
        MapStep::Backend { cell, value } if *value == Backend::default() => u64::from(dp.backends.remove(cell)?),
        MapStep::Backend { cell, value } => u64::from(dp.backends.upsert(*cell, *value)?),
        MapStep::Target { key, value } => u64::from(dp.targets.upsert(*key, *value)?),
        MapStep::Lut { off, row } => dp.lut().set(*off, row)? as u64,
        MapStep::Service { key, value } => u64::from(dp.services.upsert(*key, value.sealed())?),
        MapStep::Option { key, value } => u64::from(dp.balancing.options.upsert(*key, *value)?),
        MapStep::RemoveOption { key } => u64::from(dp.balancing.options.remove(key)?),
        MapStep::RemoveService { key } => u64::from(dp.services.remove(key)?),
        MapStep::RemoveTarget { key } => u64::from(dp.targets.remove(key)?),
        MapStep::Purge { gone } => {
            let purged = dp.purge_backends(gone)?;
            dp.remove_flow_counters(gone)?;
            (purged.affinity + purged.reverse + purged.forward) as u64
        }
    })
}

fn observe_balancing_maps(dp: &mut DataPath, longest_row: Option<u32>) -> ObservedMaps {
    let services = dp.services.get_all().iter();
    let services: BTreeMap<SvcKey, SvcVal> = services.map(|(key, value)| (*key, value.unsealed())).collect();
    let targets = dp.targets.get_all().clone();
    let cells = dp
        .backends
        .get_all()
        .keys()
        .next_back()
        .map_or(0, |last| *last as usize + 1);
    let mut backends = vec![Backend::default(); cells];
    for (cell, b) in dp.backends.get_all() {
        if let Some(location) = backends.get_mut(*cell as usize) {
            *location = *b;
        }
    }
    ObservedMaps {
        services,
        backends,
        lut: dp.lut().known().clone(),
        longest_row,
        targets,
        options: dp.balancing.options.get_all().clone(),
        sizes: dp.sizes(),
    }
}

/// Summarises a step for logging, since rows are long.
fn summarize_step(step: &MapStep) -> String {
    match step {
        MapStep::Lut { off, row } => format!("lut: {} cells from {off}", row.length()),
        other => format!("{other:?}"),
    }
}

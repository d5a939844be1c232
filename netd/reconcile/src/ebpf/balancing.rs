//! Writes the eBPF maps of the load balancer: services, backends and lookup tables.
//!
//! `mesh::ebpf` plans the steps, and this module applies them. The flows of a removed backend must be purged, which is
//! expensive, so incremental updates collect the removed backends and purge them in batches.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use ebpf_abi::{Backend, SvcKey, SvcVal};
use kernel::{
    Extent,
    bpf::{BpfError, DataPath},
};
use mesh::ebpf::{AppliedMaps, MapStep, ObservedMaps, PurgeQueue};
use model::problem::Problem;

use super::filtered_ports::FilteredPorts;
use crate::{
    desired::{MeshFollower, ViewInputs},
    error::KernelError,
    map_growth::MapGrowth,
    nat64::Nat64Rules,
    outcome::PassOutcome,
    stale::AffinitySweep,
};

/// A purge walks all flows. The pause between two grows by this much with each backend, up to the limit.
const PURGE_PAUSE_PER_BACKEND: Duration = Duration::from_micros(50);
const PURGE_PAUSE_LIMIT: Duration = Duration::from_secs(5);

/// The host's rules that depend on the published ports.
pub(super) struct PortRules {
    pub(super) nat64: Nat64Rules,
    pub(super) filtered: FilteredPorts,
}

/// Maps that match a view, so that the next pass handles only changed services.
pub(super) struct BalancingMaps {
    mesh: MeshFollower,
    applied: AppliedMaps,
    /// Removed backends whose flows are still to be purged.
    retired: PurgeQueue,
    next_purge: Instant,
}

impl BalancingMaps {
    /// Writes all services. Returns `None` if something was left out, so that the next pass cannot build on this one.
    pub(super) fn write(
        datapath: &mut DataPath,
        growth: &mut MapGrowth,
        rules: &mut PortRules,
        view: ViewInputs,
        sweep: &mut AffinitySweep,
        extent: Extent,
        outcome: &mut PassOutcome,
    ) -> Result<Option<BalancingMaps>, KernelError> {
        let earlier_problems = outcome.count_problems();
        let mesh = MeshFollower::new(view);
        let wanted = mesh.whole();
        rules.nat64.set_services(&wanted);
        rules.filtered.set_services(&wanted);
        rules.filtered.add_new_ports(datapath, extent, outcome)?;
        let observed = apply_balancing(datapath, growth, &wanted, extent, outcome)?;
        if extent == Extent::Additions {
            return Ok(None);
        }
        rules.filtered.remove_old_ports(datapath, outcome)?;

        let is_complete = outcome.count_problems() == earlier_problems;
        let applied = is_complete.then(|| AppliedMaps::new(&wanted, observed));
        sweep.note_change(None, wanted);
        Ok(applied.map(|applied| BalancingMaps {
            mesh,
            applied,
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
        datapath: &mut DataPath,
        rules: &mut PortRules,
        now: &ViewInputs,
        sweep: &mut AffinitySweep,
        outcome: &mut PassOutcome,
    ) -> Result<Option<BalancingMaps>, BpfError> {
        let local_endpoints_changed = now.host.ifindex != self.view().host.ifindex;
        let mut change = self.mesh.follow(now);
        if let Some(services) = &change
            && !rules.filtered.replace_services(&services.before, &services.after)
        {
            // The ports of other services may be filtered now, so all must be planned.
            change = None;
        }
        if let Some(change) = &change {
            rules.nat64.replace_services(&change.before, &change.after);
        }
        let must_purge_first = match &change {
            Some(change) => self.retired.conflicts_with(&change.after),
            // A full plan follows, and the queue is dropped with `self`.
            None => true,
        };
        if must_purge_first {
            self.purge(datapath, outcome)?;
        }

        let Some(change) = change else { return Ok(None) };
        let Some(mut steps) = self.applied.plan(&change.before, &change.after) else {
            return Ok(None);
        };
        self.retired.defer(&mut steps);
        rules.filtered.add_new_ports(datapath, Extent::All, outcome)?;
        self.apply(datapath, &steps, outcome)?;
        rules.filtered.remove_old_ports(datapath, outcome)?;
        sweep.note_change(Some(&change.before), change.after);

        // A new local endpoint may reuse a removed backend's address, and must not receive its flows even if it is no
        // backend itself.
        if local_endpoints_changed || self.next_purge <= Instant::now() {
            self.purge(datapath, outcome)?;
        }
        Ok(Some(self))
    }

    /// When a pass is due for the flows of removed backends.
    pub(super) fn purge_due(&self) -> Option<Instant> {
        (!self.retired.is_empty()).then_some(self.next_purge)
    }

    /// Purges the flows of all removed backends, and sets the earliest time of the next routine purge.
    fn purge(&mut self, datapath: &mut DataPath, outcome: &mut PassOutcome) -> Result<(), BpfError> {
        let steps = self.retired.take();
        if !steps.is_empty() {
            let pause = PURGE_PAUSE_PER_BACKEND * datapath.backends.get_all().len() as u32;
            self.next_purge = Instant::now() + pause.min(PURGE_PAUSE_LIMIT);
        }
        self.apply(datapath, &steps, outcome)
    }

    fn apply(&mut self, datapath: &mut DataPath, steps: &[MapStep], outcome: &mut PassOutcome) -> Result<(), BpfError> {
        for step in steps {
            outcome.writes += apply_step(datapath, step)?;
            self.applied.apply(step);
        }
        Ok(())
    }

    /// Returns a warning if lookup rows had to be shortened for lack of memory.
    pub(super) fn warning(&self) -> Option<Problem> {
        let cells = self.applied.observed().longest_row?;
        Some(Problem::new(
            format!(
                "large services are balanced less evenly, and not as on other nodes: map `lut` has room for only \
                 {cells} cells each"
            ),
            "raise datapath.lookup_cells in netd's configuration, or use --lb rr, which needs one cell for each task",
        ))
    }
}

/// Writes all services, backends and lookup tables. Returns the resulting map contents.
fn apply_balancing(
    datapath: &mut DataPath,
    growth: &mut MapGrowth,
    wanted: &mesh::DesiredMesh,
    extent: Extent,
    outcome: &mut PassOutcome,
) -> Result<ObservedMaps, KernelError> {
    let longest_row = growth.grow_for_mesh(datapath, wanted, outcome);
    let mut observed = observe_balancing_maps(datapath, longest_row);
    let mut plan = mesh::ebpf::plan(wanted, &observed);
    while growth.grow_for_services(datapath, &plan.problems, outcome) {
        observed.sizes = datapath.sizes();
        plan = mesh::ebpf::plan(wanted, &observed);
    }

    let plan = match extent {
        Extent::All => plan,
        Extent::Additions => plan.additions(&observed),
    };
    outcome.record_mesh(&plan.problems);
    for step in &plan.steps {
        outcome.writes += apply_step(datapath, step)?;
        observed.apply(step);
    }
    Ok(observed)
}

/// Applies a step. Returns the number of writes.
fn apply_step(datapath: &mut DataPath, step: &MapStep) -> Result<u64, BpfError> {
    tracing::debug!("mesh: {}", summarize_step(step));
    Ok(match step {
        // The planner sees the backends as an array, in which the default value marks a free cell.
        MapStep::Backend { cell, value } if *value == Backend::default() => u64::from(datapath.backends.remove(cell)?),
        MapStep::Backend { cell, value } => u64::from(datapath.backends.upsert(*cell, *value)?),
        MapStep::Target { key, value } => u64::from(datapath.targets.upsert(*key, *value)?),
        MapStep::Lut { off, row } => datapath.lut().set(*off, row)? as u64,
        MapStep::Service { key, value } => u64::from(datapath.services.upsert(*key, *value)?),
        MapStep::Option { key, value } => u64::from(datapath.balancing.options.upsert(*key, *value)?),
        MapStep::RemoveOption { key } => u64::from(datapath.balancing.options.remove(key)?),
        MapStep::RemoveService { key } => u64::from(datapath.services.remove(key)?),
        MapStep::RemoveTarget { key } => u64::from(datapath.targets.remove(key)?),
        MapStep::Purge { gone } => {
            let purged = datapath.purge_backends(gone)?;
            datapath.remove_flow_counters(gone)?;
            (purged.affinity + purged.reverse + purged.forward) as u64
        }
    })
}

fn observe_balancing_maps(datapath: &mut DataPath, longest_row: Option<u32>) -> ObservedMaps {
    let services = datapath.services.get_all().iter();
    let services: BTreeMap<SvcKey, SvcVal> = services.map(|(key, value)| (*key, value.unsealed())).collect();
    let targets = datapath.targets.get_all().clone();

    let cells = datapath
        .backends
        .get_all()
        .keys()
        .next_back()
        .map_or(0, |last| *last as usize + 1);
    let mut backends = vec![Backend::default(); cells];
    for (cell, backend) in datapath.backends.get_all() {
        if let Some(location) = backends.get_mut(*cell as usize) {
            *location = *backend;
        }
    }

    ObservedMaps {
        services,
        backends,
        lut: datapath.lut().known().clone(),
        longest_row,
        targets,
        options: datapath.balancing.options.get_all().clone(),
        sizes: datapath.sizes(),
    }
}

/// Summarises a step for logging, since rows are long.
fn summarize_step(step: &MapStep) -> String {
    match step {
        MapStep::Lut { off, row } => format!("lut: {} cells from {off}", row.length()),
        other => format!("{other:?}"),
    }
}

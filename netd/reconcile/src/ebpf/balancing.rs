//! Reads and writes the maps of services, backends and lookup tables.

use std::collections::BTreeMap;

use ebpf_abi::{Backend, SvcKey, SvcVal};
use kernel::bpf::{BpfError, DataPath};
use mesh::ebpf::{MapStep, ObservedMaps};

use crate::{error::KernelError, map_growth::MapGrowth, outcome::PassOutcome};

/// Writes all services, backends and lookup tables. Returns the resulting map contents.
pub(super) fn apply_balancing(
    dp: &mut DataPath,
    growth: &mut MapGrowth,
    wanted: &mesh::DesiredMesh,
    only_add: bool,
    outcome: &mut PassOutcome,
) -> Result<ObservedMaps, KernelError> {
    let mut observed = observe_balancing_maps(dp)?;
    let mut plan = mesh::ebpf::plan(wanted, &observed);
    while growth.grow_for_services(dp, &plan.problems, outcome) {
        observed.sizes = dp.sizes();
        plan = mesh::ebpf::plan(wanted, &observed);
    }
    let plan = if only_add { plan.additions(&observed) } else { plan };
    outcome.problems.extend(plan.problems.iter().map(|p| p.to_string()));
    for step in &plan.steps {
        outcome.writes += apply_step(dp, step)?;
        observed.apply(step);
    }
    Ok(observed)
}

/// Applies a step. Returns the number of writes.
pub(super) fn apply_step(dp: &mut DataPath, step: &MapStep) -> Result<u64, BpfError> {
    tracing::debug!("mesh: {}", summarize_step(step));
    Ok(match step {
        MapStep::Backend { cell, value } if *value == Backend::default() => u64::from(dp.backends.remove(cell)?),
        MapStep::Backend { cell, value } => u64::from(dp.backends.upsert(*cell, *value)?),
        MapStep::Target { key, value } => u64::from(dp.targets.upsert(*key, *value)?),
        MapStep::Lut { off, cells } => dp.lut().write_row(*off, cells)? as u64,
        MapStep::Service { key, value } => u64::from(dp.services.upsert(*key, value.sealed())?),
        MapStep::Option { key, value } => u64::from(dp.balancing.options.upsert(*key, *value)?),
        MapStep::RemoveOption { key } => u64::from(dp.balancing.options.remove(key)?),
        MapStep::RemoveService { key } => u64::from(dp.services.remove(key)?),
        MapStep::RemoveTarget { key } => u64::from(dp.targets.remove(key)?),
        MapStep::Purge { gone } => {
            let purged = dp.purge_backends(gone)?;
            dp.sweep_flow_counters()?;
            (purged.affinity + purged.reverse + purged.forward) as u64
        }
    })
}

fn observe_balancing_maps(dp: &mut DataPath) -> Result<ObservedMaps, BpfError> {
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
    let lut_end = services
        .values()
        .map(|s| s.lut_off.saturating_add(s.lut_len))
        .max()
        .unwrap_or(0);
    let sizes = dp.sizes();
    let lut = dp.lut().read_row(0, lut_end.min(sizes.lut))?;
    Ok(ObservedMaps {
        services,
        backends,
        lut,
        targets,
        options: dp.balancing.options.get_all().clone(),
        sizes,
    })
}

/// Summarises a step for logging, since rows are long.
fn summarize_step(step: &MapStep) -> String {
    match step {
        MapStep::Lut { off, cells } => format!("lut: {} cells from {off}", cells.len()),
        other => format!("{other:?}"),
    }
}

//! Plans the map writes, in an order that keeps every intermediate state valid.

use std::collections::BTreeSet;

use ebpf_abi::{BACKEND_ACTIVE, BACKEND_DRAINING, Backend, SvcKey, SvcVal, TargetKey, options::OptionKey};

use super::{
    backend_cells::{self, Cells},
    desired::{DesiredMaps, describe},
    free_ranges::Space,
    maglev_rows,
    maps::{MapStep, ObservedMaps, PurgedBackend},
};
use crate::desired::{DesiredMesh, MeshProblem};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MapPlan {
    /// Writes, in order.
    pub steps: Vec<MapStep>,
    /// Parts left out. Every plan reports them until their cause is gone.
    pub problems: Vec<MeshProblem>,
}

impl MapPlan {
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Keeps only the steps that add to `observed`, so existing services and rows stay unchanged. Use it when the view
    /// may be older than the maps.
    pub fn additions(mut self, observed: &ObservedMaps) -> MapPlan {
        let held: BTreeSet<(u32, u32)> = observed
            .services
            .values()
            .filter(|s| s.lut_len > 0)
            .map(|s| (s.lut_off, s.lut_off.saturating_add(s.lut_len)))
            .collect();
        let in_held = |from: u32, to: u32| held.iter().any(|(a, b)| from < *b && *a < to);
        let existing: BTreeSet<u32> = observed.services.values().map(|s| s.id).collect();
        self.steps.retain(|step| match step {
            MapStep::RemoveService { .. }
            | MapStep::RemoveTarget { .. }
            | MapStep::RemoveOption { .. }
            | MapStep::Purge { .. } => false,
            // An old view must not widen an allow list.
            MapStep::Option { key, .. } => !existing.contains(&key.service) && !observed.options.contains_key(key),
            MapStep::Target { key, .. } => !observed.targets.contains_key(key),
            MapStep::Backend { cell, value } => {
                observed.backend(*cell) == Backend::default() && *value != Backend::default()
            }
            MapStep::Lut { off, row } => !in_held(*off, off.saturating_add(row.length())),
            // Postpone a new service whose row would overlap an existing one.
            MapStep::Service { key, value } => {
                let end = value.lut_off.saturating_add(value.lut_len);
                let row = (value.lut_off, end);
                !observed.services.contains_key(key)
                    && (value.lut_len == 0 || held.contains(&row) || !in_held(row.0, row.1))
            }
        });
        self
    }
}

/// Plans the writes in this order:
///
/// 1. backends, their targets, and options;
/// 2. rows, then the services that refer to them;
/// 3. draining backends;
/// 4. removal of unused entries;
/// 5. removed backends: mark, purge flows, free the cell.
///
/// The next plan completes one that was interrupted at any step.
pub fn plan(wanted: &DesiredMesh, observed: &ObservedMaps) -> MapPlan {
    let mut desired = DesiredMaps::new(wanted);
    let mut problems = std::mem::take(&mut desired.problems);
    let cells = Cells::assign(&desired, observed, &mut problems);
    let (space, named) = (Space::new(observed.sizes.lut), observed.services.values());
    let rows = maglev_rows::assign(&desired, observed, &cells, space, named, &mut problems);
    let had = (
        observed.services.keys(),
        observed.targets.keys(),
        observed.options.keys(),
    );
    let steps = steps(&desired, observed, &cells, &rows, had, &mut problems);
    MapPlan {
        steps,
        problems: problems.into_iter().collect(),
    }
}

/// `had` lists existing entries of `services`, `targets` and `options`; unwanted ones are removed.
pub(super) fn steps<'o>(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    cells: &Cells,
    rows: &[Option<maglev_rows::LutRow>],
    had: (
        impl Iterator<Item = &'o SvcKey>,
        impl Iterator<Item = &'o TargetKey>,
        impl Iterator<Item = &'o OptionKey>,
    ),
    problems: &mut BTreeSet<MeshProblem>,
) -> Vec<MapStep> {
    let mut steps = Vec::new();

    let mut draining = Vec::new();
    for (key, value) in &desired.backends {
        let Some(cell) = cells.at.get(key).copied() else {
            continue;
        };
        let held = observed.backend(cell);
        let step = MapStep::Backend { cell, value: *value };
        match (held.state, value.state) {
            _ if held == *value => {}
            // Update its rows first, or a program that picks it from a row might refuse the client.
            (BACKEND_ACTIVE, BACKEND_DRAINING) => draining.push(step),
            _ => steps.push(step),
        }
    }

    let mut room = FreeEntries::new("targets", observed.sizes.targets, observed.targets.len());
    for (key, value) in &desired.targets {
        let held = observed.targets.get(key);
        if held != Some(value) && (held.is_some() || room.take(problems, || "a port of a local endpoint".into())) {
            steps.push(MapStep::Target {
                key: *key,
                value: *value,
            });
        }
    }

    write_options(desired, observed, &mut steps, problems);

    let changed = |row: &&maglev_rows::LutRow| observed.lut.get(row.off) != Some(&row.content);
    let write = |row: &maglev_rows::LutRow| MapStep::Lut {
        off: row.off,
        row: row.content.clone(),
    };
    steps.extend(rows.iter().flatten().filter(|row| !row.kept).filter(changed).map(write));

    let mut room = FreeEntries::new("services", observed.sizes.services, observed.services.len());
    for (key, row) in &desired.keys {
        let span = row.set.and_then(|at| rows.get(at)).and_then(Option::as_ref);
        let value = SvcVal {
            id: row.service,
            lut_off: span.map_or(0, |p| p.off),
            lut_len: span.map_or(0, maglev_rows::LutRow::len),
            tport: row.tport,
            flags: row.flags,
        };
        let held = observed.services.get(key);
        if held != Some(&value) && (held.is_some() || room.take(problems, || describe(key))) {
            steps.push(MapStep::Service { key: *key, value });
        }
    }
    steps.extend(rows.iter().flatten().filter(|row| row.kept).filter(changed).map(write));
    steps.append(&mut draining);

    let unwanted = |key: &&SvcKey| !desired.keys.contains_key(key);
    let (services, targets, options) = had;
    steps.extend(
        services
            .filter(unwanted)
            .map(|key| MapStep::RemoveService { key: *key }),
    );
    steps.extend(
        targets
            .filter(|key| !desired.targets.contains_key(key))
            .map(|key| MapStep::RemoveTarget { key: *key }),
    );
    let unused = options.filter(|key| !desired.options.contains_key(key));
    steps.extend(unused.map(|key| MapStep::RemoveOption { key: *key }));
    retire(&cells.gone, &mut steps);
    steps
}

fn write_options(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    steps: &mut Vec<MapStep>,
    problems: &mut BTreeSet<MeshProblem>,
) {
    let mut room = FreeEntries::new("options", observed.sizes.options, observed.options.len());
    for (&key, &value) in &desired.options {
        let held = observed.options.get(&key);
        let what = || match key.service {
            0 | u32::MAX => "a range of ports or a local route".to_owned(),
            index => format!("an allowed source or a weight of service #{index}"),
        };
        if held != Some(&value) && (held.is_some() || room.take(problems, what)) {
            steps.push(MapStep::Option { key, value });
        }
    }
}

fn retire(gone: &[PurgedBackend], steps: &mut Vec<MapStep>) {
    let marked = gone
        .iter()
        .map(|g| (g.cell, backend_cells::retired(g.backend), g.backend));
    steps.extend(
        marked
            .filter(|(_, to, from)| to != from)
            .map(|(cell, value, _)| MapStep::Backend { cell, value }),
    );
    if !gone.is_empty() {
        steps.push(MapStep::Purge { gone: gone.to_vec() });
    }
    steps.extend(gone.iter().map(|g| MapStep::Backend {
        cell: g.cell,
        value: Backend::default(),
    }));
}

/// New entries that a map has room for. Removals come last in a plan, so what they free counts in the next one.
struct FreeEntries {
    map: &'static str,
    size: u32,
    left: u32,
}

impl FreeEntries {
    fn new(map: &'static str, size: u32, used: usize) -> Self {
        FreeEntries {
            map,
            size,
            left: size.saturating_sub(u32::try_from(used).unwrap_or(u32::MAX)),
        }
    }

    fn take(&mut self, problems: &mut BTreeSet<MeshProblem>, what: impl Fn() -> String) -> bool {
        if self.left == 0 {
            problems.insert(MeshProblem::Full {
                map: self.map,
                size: self.size,
                what: what(),
            });
            return false;
        }
        self.left -= 1;
        true
    }
}

//! Plans the map writes, in an order that keeps every intermediate state valid.
//!
//! The programs read the maps while they change, so an entry is written only after those that it refers to.
//! The [parent module](super) describes the maps, and defines *cell* and *row*.

use std::collections::BTreeSet;

use ebpf_abi::{
    BACKEND_DRAINING, Backend, SvcKey, SvcVal, TargetKey,
    options::{OptionKey, SVC_ALLOW},
};

use super::{
    allow_lists,
    backend_cells::{self, Cells},
    desired::{DesiredMaps, describe_key},
    free_ranges::FreeRanges,
    maglev_rows::{self, LutRow},
    maps::{MapStep, ObservedMaps, PurgedBackend},
    published_keys::ANY_NETWORK,
    purge_queue::purge_steps,
};
use crate::desired::{DesiredMesh, MeshProblem};

/// The writes that make the maps match a desired mesh.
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

    /// Keeps only the steps that add to `observed`, so existing services and rows stay unchanged.
    ///
    /// Use it when the desired mesh may be older than the maps, and so must not undo what they hold.
    pub fn additions(mut self, observed: &ObservedMaps) -> MapPlan {
        let live_rows: BTreeSet<(u32, u32)> = observed
            .services
            .values()
            .filter(|entry| entry.lut_len > 0)
            .map(|entry| (entry.lut_off, entry.lut_off.saturating_add(entry.lut_len)))
            .collect();
        let overlaps_live_row = |from: u32, to: u32| live_rows.iter().any(|(start, end)| from < *end && *start < to);
        let existing_services: BTreeSet<u32> = observed.services.values().map(|entry| entry.id).collect();

        self.steps.retain(|step| match step {
            MapStep::RemoveService { .. }
            | MapStep::RemoveTarget { .. }
            | MapStep::RemoveOption { .. }
            | MapStep::Purge { .. } => false,
            // Options include allowed sources, so even an addition could open an existing service to more clients.
            MapStep::Option { key, .. } => {
                !existing_services.contains(&key.service) && !observed.options.contains_key(key)
            }
            MapStep::Target { key, .. } => !observed.targets.contains_key(key),
            MapStep::Backend { cell, value } => {
                let free_cell = Backend::default();
                observed.backend(*cell) == free_cell && *value != free_cell
            }
            MapStep::Lut { off, row } => !overlaps_live_row(*off, off.saturating_add(row.length())),
            // Postpone a new service whose row would overlap an existing one.
            MapStep::Service { key, value } => {
                let start = value.lut_off;
                let end = start.saturating_add(value.lut_len);
                let row_is_usable =
                    value.lut_len == 0 || live_rows.contains(&(start, end)) || !overlaps_live_row(start, end);
                let for_all_clients = observed.services.get(&SvcKey {
                    vni: ANY_NETWORK,
                    ..*key
                });
                let bypasses_allow_list = for_all_clients.is_some_and(|entry| entry.flags & SVC_ALLOW != 0);
                !observed.services.contains_key(key) && row_is_usable && !bypasses_allow_list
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
/// If a service's allow list changes, it is narrowed before step 2 and widened after step 4.
///
/// The next plan completes one that was interrupted at any step.
pub fn plan(wanted: &DesiredMesh, observed: &ObservedMaps) -> MapPlan {
    let mut desired = DesiredMaps::new(wanted);
    let mut problems = std::mem::take(&mut desired.problems);
    let cells = Cells::assign(&desired, observed, &mut problems);
    let free_lut = FreeRanges::new(observed.sizes.lut);
    let rows = maglev_rows::assign_rows(
        &desired,
        observed,
        &|key| cells.assigned.get(key).copied(),
        free_lut,
        observed.services.values(),
        &mut problems,
    );

    let old_keys = OldKeys {
        services: &mut observed.services.keys(),
        targets: &mut observed.targets.keys(),
        options: &mut observed.options.keys(),
    };
    let steps = plan_steps(&desired, observed, &cells, &rows, old_keys, &mut problems);
    MapPlan {
        steps,
        problems: problems.into_iter().collect(),
    }
}

/// The keys of the existing entries that a plan covers. It removes those that are no longer desired.
pub(super) struct OldKeys<'a> {
    pub(super) services: &'a mut dyn Iterator<Item = &'a SvcKey>,
    pub(super) targets: &'a mut dyn Iterator<Item = &'a TargetKey>,
    pub(super) options: &'a mut dyn Iterator<Item = &'a OptionKey>,
}

/// Lists the writes in the order that [`plan`] describes, once cells and rows are allocated.
pub(super) fn plan_steps(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    cells: &Cells,
    rows: &[Option<LutRow>],
    old_keys: OldKeys<'_>,
    problems: &mut BTreeSet<MeshProblem>,
) -> Vec<MapStep> {
    let mut steps = Vec::new();
    let mut drains = write_backends(desired, observed, cells, &mut steps);
    write_targets(desired, observed, &mut steps, problems);
    write_options(desired, observed, &mut steps, problems);

    // A row in use is rewritten only after the entries that leave it have moved to their new rows.
    write_rows(rows.iter().flatten().filter(|row| !row.kept), observed, &mut steps);
    write_services(desired, observed, rows, &mut steps, problems);
    write_rows(rows.iter().flatten().filter(|row| row.kept), observed, &mut steps);
    steps.append(&mut drains);

    remove_unwanted_entries(desired, old_keys, &mut steps);
    let mut steps = allow_lists::order_steps(steps, desired, observed);
    retire_backends(&cells.gone, &mut steps);
    steps
}

/// Writes new and changed backends, but returns the writes that start a drain.
///
/// Those must wait for the rows: a program that picks a draining backend from a row might refuse the client.
fn write_backends(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    cells: &Cells,
    steps: &mut Vec<MapStep>,
) -> Vec<MapStep> {
    let mut drains = Vec::new();
    for (key, &value) in &desired.backends {
        // A backend has no cell if the map is full, which was reported when the cells were assigned.
        let Some(&cell) = cells.assigned.get(key) else { continue };
        let current = observed.backend(cell);
        if current.takes_new_flows() && value.state == BACKEND_DRAINING {
            drains.push(MapStep::Backend { cell, value });
        } else if current != value {
            steps.push(MapStep::Backend { cell, value });
        }
    }
    drains
}

fn write_targets(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    steps: &mut Vec<MapStep>,
    problems: &mut BTreeSet<MeshProblem>,
) {
    let mut room = FreeEntries::new("targets", observed.sizes.targets, observed.targets.len());
    for (&key, &value) in &desired.targets {
        let needs_write = match observed.targets.get(&key) {
            Some(current) => *current != value,
            None => room.reserve(problems, || "a port of a local endpoint".into()),
        };
        if needs_write {
            steps.push(MapStep::Target { key, value });
        }
    }
}

fn write_rows<'a>(rows: impl Iterator<Item = &'a LutRow>, observed: &ObservedMaps, steps: &mut Vec<MapStep>) {
    for row in rows {
        if observed.lut.get(row.off) != Some(&row.content) {
            steps.push(MapStep::Lut {
                off: row.off,
                row: row.content.clone(),
            });
        }
    }
}

fn write_services(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    rows: &[Option<LutRow>],
    steps: &mut Vec<MapStep>,
    problems: &mut BTreeSet<MeshProblem>,
) {
    let mut room = FreeEntries::new("services", observed.sizes.services, observed.services.len());

    // An allow list takes effect only after the entries that exempt the service's own networks.
    let mut entries = Vec::from_iter(&desired.services);
    entries.sort_by_key(|(_, entry)| entry.flags & SVC_ALLOW != 0);
    for (&key, entry) in entries {
        let row = entry.set.and_then(|index| rows.get(index)).and_then(Option::as_ref);
        let value = SvcVal {
            id: entry.service,
            lut_off: row.map_or(0, |row| row.off),
            lut_len: row.map_or(0, LutRow::len),
            tport: entry.tport,
            flags: entry.flags,
        };

        let needs_write = match observed.services.get(&key) {
            Some(current) => *current != value,
            None => room.reserve(problems, || describe_key(&key)),
        };
        if needs_write {
            steps.push(MapStep::Service { key, value });
        }
    }
}

fn write_options(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    steps: &mut Vec<MapStep>,
    problems: &mut BTreeSet<MeshProblem>,
) {
    let mut room = FreeEntries::new("options", observed.sizes.options, observed.options.len());
    for (&key, &value) in &desired.options {
        let needs_write = match observed.options.get(&key) {
            Some(current) => *current != value,
            None => room.reserve(problems, || describe_option(&key)),
        };
        if needs_write {
            steps.push(MapStep::Option { key, value });
        }
    }
}

fn describe_option(key: &OptionKey) -> String {
    match key.service {
        // These two indices are reserved for entries that belong to no service.
        0 | u32::MAX => "a range of ports or a local route".to_owned(),
        index => format!("an allowed source or a weight of service #{index}"),
    }
}

fn remove_unwanted_entries(desired: &DesiredMaps, old_keys: OldKeys<'_>, steps: &mut Vec<MapStep>) {
    for &key in old_keys.services.filter(|key| !desired.services.contains_key(key)) {
        steps.push(MapStep::RemoveService { key });
    }
    for &key in old_keys.targets.filter(|key| !desired.targets.contains_key(key)) {
        steps.push(MapStep::RemoveTarget { key });
    }
    for &key in old_keys.options.filter(|key| !desired.options.contains_key(key)) {
        steps.push(MapStep::RemoveOption { key });
    }
}

/// Stops the traffic to removed backends, purges their flows, and then frees their cells.
fn retire_backends(gone: &[PurgedBackend], steps: &mut Vec<MapStep>) {
    for &PurgedBackend { cell, backend } in gone {
        let value = backend_cells::mark_retired(backend);
        if value != backend {
            steps.push(MapStep::Backend { cell, value });
        }
    }
    steps.extend(purge_steps(gone));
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

    /// Reserves one entry. If the map is full, reports `what` as left out and returns `false`.
    fn reserve(&mut self, problems: &mut BTreeSet<MeshProblem>, what: impl Fn() -> String) -> bool {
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

//! Allocates a row of the lookup table `lut` for each set of backends.
//!
//! A *row* is a range of that array, from which the programs pick a backend for a new flow. Each of its cells holds
//! an index into the array `backends`. If `lut` is too full, a set gets a shorter row and is balanced less evenly.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::SvcVal;

use super::{
    cell_key::CellKey,
    desired::{BackendSet, DesiredMaps},
    free_ranges::FreeRanges,
    maps::ObservedMaps,
    row_content::RowContent,
    scheduler,
    sizes::Demand,
};
use crate::{
    desired::{DesiredMesh, MeshProblem},
    maglev::{self, LENGTHS, Seed},
};

/// A row of `lut`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LutRow {
    /// The index of its first cell.
    pub(super) off: u32,
    pub(super) content: RowContent,
    /// Whether the service already uses this row, so that it is rewritten in place.
    pub(super) kept: bool,
}

impl LutRow {
    pub(super) fn len(&self) -> u32 {
        self.content.length()
    }
}

/// The place of a row in `lut`. The fields are as in [`LutRow`].
#[derive(Clone, Copy)]
struct Placement {
    off: u32,
    len: u32,
    kept: bool,
}

/// Returns one row per backend set; `None` if no backend has a cell or `lut` is full.
///
/// A set keeps the row of its first key if the length still fits. Other sets get space that was unused before this
/// plan, so no live row is overwritten by another service.
///
/// `free` must include the rows of `live_entries`, the current entries of `services` that the plan covers.
pub(super) fn assign_rows<'o>(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    cell_of: &dyn Fn(&CellKey) -> Option<u32>,
    mut free: FreeRanges,
    live_entries: impl IntoIterator<Item = &'o SvcVal>,
    problems: &mut BTreeSet<MeshProblem>,
) -> Vec<Option<LutRow>> {
    let requests: Vec<RowRequest<'_>> = desired
        .sets
        .iter()
        .map(|set| RowRequest::new(set, cell_of, observed.longest_row))
        .collect();

    // The lengths of the rows that this plan has given out, by offset.
    let mut claimed: BTreeMap<u32, u32> = BTreeMap::new();
    let mut kept_rows = Vec::with_capacity(requests.len());
    for request in &requests {
        let kept = request.keep_current_row(observed, &mut free);
        claimed.extend(kept.map(|row| (row.off, row.len)));
        kept_rows.push(kept);
    }
    for entry in live_entries {
        free.mark_used(entry.lut_off, entry.lut_len);
    }

    let mut rows = Vec::with_capacity(requests.len());
    for (request, kept) in requests.iter().zip(kept_rows) {
        if request.wanted_len == 0 {
            rows.push(None);
            continue;
        }

        let placement = kept.or_else(|| request.allocate_row(observed, &mut free, &claimed));
        claimed.extend(placement.map(|row| (row.off, row.len)));
        let got = placement.map_or(0, |row| row.len);
        if got < request.wanted_len {
            problems.insert(MeshProblem::ShortRow {
                service: request.set.service,
                wanted: request.wanted_len,
                got,
            });
        }
        rows.push(placement.map(|Placement { off, len, kept }| LutRow {
            off,
            content: request.content(len),
            kept,
        }));
    }
    rows
}

/// The row that a set of backends needs.
struct RowRequest<'a> {
    set: &'a BackendSet,
    /// The seed and the index in `backends` of each backend that has one.
    members: Vec<(&'a Seed, u32)>,
    /// The row as indices into `members`, unless the scheduler hashes.
    list: Option<Vec<u32>>,
    wanted_len: u32,
}

impl<'a> RowRequest<'a> {
    fn new(set: &'a BackendSet, cell_of: &dyn Fn(&CellKey) -> Option<u32>, longest_row: Option<u32>) -> Self {
        let members: Vec<_> = set
            .seeds
            .iter()
            .zip(&set.cells)
            .filter_map(|(seed, key)| Some((seed, cell_of(key)?)))
            .collect();
        let list = scheduler::listed_row(set.lb, members.iter().map(|(seed, _)| seed.weight()));

        let wanted_len = if set.keys.is_empty() {
            // No key uses the set: it has no ports, or other services have taken them all.
            0
        } else if let Some(list) = &list {
            list.len() as u32
        } else {
            maglev::row_len(members.len()).min(longest_row.unwrap_or(u32::MAX))
        };
        RowRequest {
            set,
            members,
            list,
            wanted_len,
        }
    }

    /// The offsets and lengths of the rows to which this set's keys currently refer.
    fn current_rows(&self, observed: &ObservedMaps) -> impl Iterator<Item = (u32, u32)> {
        self.set
            .keys
            .iter()
            .filter_map(|key| observed.services.get(key))
            .filter(|entry| entry.id == self.set.service && entry.lut_len > 0)
            .map(|entry| (entry.lut_off, entry.lut_len))
    }

    /// Claims the first current row that has the wanted length and that no other set has claimed.
    fn keep_current_row(&self, observed: &ObservedMaps, free: &mut FreeRanges) -> Option<Placement> {
        // A row above the limit shrinks in place, since the table has no other room.
        let may_shrink = observed.longest_row == Some(self.wanted_len);
        for (off, len) in self.current_rows(observed) {
            let fits = len == self.wanted_len || (len > self.wanted_len && may_shrink);
            if fits && free.claim(off, len) {
                return Some(Placement {
                    off,
                    len: self.wanted_len,
                    kept: true,
                });
            }
        }
        None
    }

    /// Allocates a row of the wanted length. Falls back to a shorter current row, then to a shorter new one.
    fn allocate_row(
        &self,
        observed: &ObservedMaps,
        free: &mut FreeRanges,
        claimed: &BTreeMap<u32, u32>,
    ) -> Option<Placement> {
        if let Some(off) = free.alloc(self.wanted_len) {
            return Some(Placement {
                off,
                len: self.wanted_len,
                kept: false,
            });
        }

        let shorter_lengths = maglev_lengths().filter(|len| *len < self.wanted_len);
        for (off, len) in self.current_rows(observed) {
            let has_valid_length = shorter_lengths.clone().any(|shorter| shorter == len);
            let is_in_bounds = off.checked_add(len).is_some_and(|end| end <= observed.sizes.lut);
            if has_valid_length && is_in_bounds && !overlaps_claimed(claimed, off, len) {
                return Some(Placement { off, len, kept: true });
            }
        }

        for len in shorter_lengths {
            if let Some(off) = free.alloc(len) {
                return Some(Placement { off, len, kept: false });
            }
        }
        None
    }

    fn content(&self, length: u32) -> RowContent {
        let cell_of = |member: &u32| self.members.get(*member as usize).map_or(0, |(_, cell)| *cell);
        match &self.list {
            Some(list) => RowContent::Listed(list.iter().take(length as usize).map(cell_of).collect()),
            None => RowContent::Hashed {
                length,
                seeds: self.members.iter().map(|(seed, _)| **seed).collect(),
                backends: self.members.iter().map(|(_, cell)| *cell).collect(),
            },
        }
    }
}

/// Computes the room that `wanted` needs in `backends` and `lut`.
///
/// If the rows would take more than `most_cells`, Maglev rows are limited to the longest length that fits.
pub fn compute_demand(wanted: &DesiredMesh, most_cells: u32) -> Demand {
    let desired = DesiredMaps::new(wanted);
    let mut longest_row = None;
    let mut cells = total_row_cells(&desired, u32::MAX);
    for limit in maglev_lengths() {
        if cells <= u64::from(most_cells) {
            break;
        }
        longest_row = Some(limit);
        cells = total_row_cells(&desired, limit);
    }

    Demand {
        backends: desired.backends.len() as u64,
        cells,
        longest_row,
    }
}

fn total_row_cells(desired: &DesiredMaps, longest_row: u32) -> u64 {
    let mut total = 0;
    for set in desired.sets.iter().filter(|set| !set.keys.is_empty()) {
        total += match scheduler::listed_row(set.lb, set.seeds.iter().map(|seed| seed.weight())) {
            Some(list) => list.len() as u64,
            None => u64::from(maglev::row_len(set.seeds.len()).min(longest_row)),
        };
    }
    total
}

/// The valid lengths of a Maglev row, longest first.
fn maglev_lengths() -> impl Iterator<Item = u32> + Clone {
    LENGTHS.into_iter().rev().map(|(_, len)| len)
}

fn overlaps_claimed(claimed: &BTreeMap<u32, u32>, off: u32, len: u32) -> bool {
    claimed
        .range(..off + len)
        .next_back()
        .is_some_and(|(claimed_off, claimed_len)| claimed_off + claimed_len > off)
}

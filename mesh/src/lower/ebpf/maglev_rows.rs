//! Allocates and fills a row of `lut` for each backend set.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::SvcVal;

use super::{
    backend_cells::Cells,
    desired::{BackendSet, DesiredMaps},
    free_ranges::Space,
    maps::ObservedMaps,
    row_content::RowContent,
    scheduler,
    sizes::Demand,
};
use crate::{
    desired::{DesiredMesh, MeshProblem},
    maglev::{self, LENGTHS},
};

/// A row of `lut`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LutRow {
    pub(super) off: u32,
    pub(super) content: RowContent,
    /// Whether a service named this row before, so that it is rewritten in place.
    pub(super) kept: bool,
}

impl LutRow {
    pub(super) fn len(&self) -> u32 {
        self.content.length()
    }
}

/// Returns one row per backend set; `None` if no backend has a cell or `lut` is full.
///
/// A set keeps the row of its first key if the length still fits. Other sets get space that was unused before this
/// plan, so no live row is overwritten by another service.
///
/// `named` lists the ranges of `space` that services refer to.
pub(super) fn assign<'o>(
    desired: &DesiredMaps,
    observed: &ObservedMaps,
    cells: &Cells,
    mut space: Space,
    named: impl IntoIterator<Item = &'o SvcVal>,
    problems: &mut BTreeSet<MeshProblem>,
) -> Vec<Option<LutRow>> {
    let mut claimed: BTreeMap<u32, u32> = BTreeMap::new();
    let placed: Vec<PlacedSet<'_>> = desired
        .sets
        .iter()
        .map(|set| PlacedSet::new(set, cells, observed.longest_row))
        .collect();

    let mut offs: Vec<Option<u32>> = Vec::with_capacity(placed.len());
    for p in &placed {
        // A row above the limit shrinks in place, since the table has no other room.
        let fits = |len: u32| len == p.want || (len > p.want && observed.longest_row == Some(p.want));
        let off = p
            .named(observed)
            .find(|(off, len)| fits(*len) && space.claim(*off, *len))
            .map(|(at, _)| at);
        if let Some(off) = off {
            claimed.insert(off, p.want);
        }
        offs.push(off);
    }
    for row in named {
        space.block(row.lut_off, row.lut_len);
    }

    let mut out = Vec::with_capacity(placed.len());
    for (p, kept) in placed.iter().zip(offs) {
        let span = if p.want == 0 {
            None
        } else if let Some(off) = kept {
            Some((off, p.want, true))
        } else {
            p.elsewhere(observed, &mut space, &mut claimed)
        };
        let got = span.map_or(0, |(_, len, _)| len);
        if got < p.want {
            problems.insert(MeshProblem::ShortRow {
                service: p.set.service,
                wanted: p.want,
                got,
            });
        }
        out.push(span.map(|(off, len, kept)| LutRow {
            off,
            content: p.content(len),
            kept,
        }));
    }
    out
}

/// A set with the cells of its backends.
struct PlacedSet<'d> {
    set: &'d BackendSet,
    /// Indices into `set`, and the cell of each.
    members: Vec<(usize, u32)>,
    /// The row as indices into `members`, unless the scheduler hashes.
    list: Option<Vec<u32>>,
    want: u32,
}

impl<'d> PlacedSet<'d> {
    fn new(set: &'d BackendSet, cells: &Cells, longest: Option<u32>) -> Self {
        let members: Vec<(usize, u32)> = set
            .cells
            .iter()
            .enumerate()
            .filter_map(|(i, key)| cells.at.get(key).map(|cell| (i, *cell)))
            .collect();
        let seeds = members.iter().filter_map(|(i, _)| set.seeds.get(*i));
        let list = scheduler::row(set.lb, seeds.map(|seed| seed.weight()));
        // A set that no key names (all of its ports are taken, or it has none) has no row.
        let want = if set.keys.is_empty() {
            0
        } else {
            list.as_ref().map_or(
                maglev::row_len(members.len()).min(longest.unwrap_or(u32::MAX)),
                |list: &Vec<u32>| list.len() as u32,
            )
        };
        PlacedSet {
            set,
            members,
            list,
            want,
        }
    }

    /// Rows that this set's keys name now.
    fn named<'o>(&'o self, observed: &'o ObservedMaps) -> impl Iterator<Item = (u32, u32)> + 'o {
        self.set
            .keys
            .iter()
            .filter_map(|key| observed.services.get(key))
            .filter(|val| val.id == self.set.service && val.lut_len > 0)
            .map(|val| (val.lut_off, val.lut_len))
    }

    /// Allocates a row of the right length. Falls back to the current row, then to a shorter one.
    fn elsewhere(
        &self,
        observed: &ObservedMaps,
        space: &mut Space,
        claimed: &mut BTreeMap<u32, u32>,
    ) -> Option<(u32, u32, bool)> {
        let shorter = LENGTHS.iter().rev().map(|(_, len)| *len).filter(|len| *len < self.want);
        let found = space.alloc(self.want).map(|off| (off, self.want, false)).or_else(|| {
            self.named(observed)
                .filter(|(_, len)| *len < self.want && LENGTHS.iter().any(|(_, l)| l == len))
                .find(|(off, len)| {
                    off.checked_add(*len).is_some_and(|end| end <= observed.sizes.lut) && !overlaps(claimed, *off, *len)
                })
                .map(|(off, len)| (off, len, true))
        });
        let found = found.or_else(|| {
            let mut shorter = shorter;
            shorter.find_map(|len| space.alloc(len).map(|off| (off, len, false)))
        })?;
        claimed.insert(found.0, found.1);
        Some(found)
    }

    fn content(&self, length: u32) -> RowContent {
        let cell = |member: &u32| self.members.get(*member as usize).map_or(0, |(_, cell)| *cell);
        let seeds = self.members.iter().filter_map(|(i, _)| self.set.seeds.get(*i));
        match &self.list {
            Some(list) => RowContent::Listed(list.iter().take(length as usize).map(cell).collect()),
            None => RowContent::Hashed {
                length,
                seeds: seeds.copied().collect(),
                backends: self.members.iter().map(|(_, cell)| *cell).collect(),
            },
        }
    }
}

/// The room that `wanted` takes, if `lut` can have `most_cells`.
pub fn demand(wanted: &DesiredMesh, most_cells: u32) -> Demand {
    let desired = DesiredMaps::new(wanted);
    let cells = |longest: u32| -> u64 {
        let length = |set: &BackendSet| match scheduler::row(set.lb, set.seeds.iter().map(|seed| seed.weight())) {
            Some(list) => list.len() as u64,
            None => maglev::row_len(set.seeds.len()).min(longest).into(),
        };
        desired.sets.iter().filter(|set| !set.keys.is_empty()).map(length).sum()
    };
    let fits = |longest: &u32| cells(*longest) <= most_cells.into();
    let lengths = LENGTHS.map(|(_, length)| length);
    let longest_row = (!fits(&u32::MAX)).then(|| lengths.into_iter().rfind(fits).unwrap_or(lengths[0]));
    Demand {
        backends: desired.backends.len() as u64,
        cells: cells(longest_row.unwrap_or(u32::MAX)),
        longest_row,
    }
}

fn overlaps(claimed: &BTreeMap<u32, u32>, off: u32, len: u32) -> bool {
    claimed
        .range(..off + len)
        .next_back()
        .is_some_and(|(at, n)| at + n > off)
}

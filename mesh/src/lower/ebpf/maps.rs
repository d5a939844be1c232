//! The contents of the maps, and the steps that change them.

use std::collections::BTreeMap;

use ebpf_abi::{Backend, SvcKey, SvcVal, TargetKey, TargetVal, options::OptionKey};

use super::{
    row_content::{KnownRows, RowContent},
    sizes::Sizes,
};

/// This node's maps, as read from the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedMaps {
    pub services: BTreeMap<SvcKey, SvcVal>,
    /// Array `backends`, from cell 0 on; cells past the end of this vector are zeros.
    pub backends: Vec<Backend>,
    /// A plan writes each row that is not known. That changes only the cells that differ.
    pub lut: KnownRows,
    /// A limit for all Maglev rows, if `lut` cannot hold them otherwise.
    pub longest_row: Option<u32>,
    pub targets: BTreeMap<TargetKey, TargetVal>,
    pub options: BTreeMap<OptionKey, u32>,
    pub sizes: Sizes,
}

/// One write. Apply steps in order, which keeps every intermediate state valid. Replan if one fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapStep {
    /// Write a cell of `backends`.
    Backend {
        /// Cell, from 1 on: cell 0 is never used, so that a zeroed cell of `lut` names no backend.
        cell: u32,
        /// Value. State `BACKEND_GONE` with a MAC: the flows of this backend are yet to be purged; all zeros: free.
        value: Backend,
    },
    /// Write an entry of `targets`.
    Target { key: TargetKey, value: TargetVal },
    /// Write an entry of `options`.
    Option { key: OptionKey, value: u32 },
    /// Write consecutive cells of `lut`.
    Lut {
        /// First cell.
        off: u32,
        row: RowContent,
    },
    /// Write an entry of `services`.
    Service { key: SvcKey, value: SvcVal },
    /// Remove an entry of `services`.
    RemoveService { key: SvcKey },
    /// Remove an entry of `targets`.
    RemoveTarget { key: TargetKey },
    /// Remove an entry of `options`.
    RemoveOption { key: OptionKey },
    /// Remove the entries of `affinity` that name these cells, and those of `reverse` and `forward` that belong to
    /// these backends' addresses. One walk for all of them.
    Purge {
        /// Backends that are gone, by cell.
        gone: Vec<PurgedBackend>,
    },
}

/// A backend whose flows are to be purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgedBackend {
    pub cell: u32,
    /// The cell's former value. Its addresses and `vni` identify the flow entries that hold no cell number.
    pub backend: Backend,
}

impl ObservedMaps {
    /// A cell of `backends`; zeros past the end.
    pub fn backend(&self, cell: u32) -> Backend {
        self.backends.get(cell as usize).copied().unwrap_or_default()
    }

    /// Carries a step out, as the kernel would: the model that tests and simulations plan against. Cells beyond the
    /// sizes of the arrays are ignored, as no such cell exists.
    pub fn apply(&mut self, step: &MapStep) {
        match step {
            MapStep::Backend { cell, value } if *cell < self.sizes.backends => put(&mut self.backends, *cell, *value),
            MapStep::Lut { off, row } => self.lut.insert(*off, row.clone()),
            MapStep::Target { key, value } => drop(self.targets.insert(*key, *value)),
            MapStep::Service { key, value } => drop(self.services.insert(*key, *value)),
            MapStep::RemoveService { key } => drop(self.services.remove(key)),
            MapStep::RemoveTarget { key } => drop(self.targets.remove(key)),
            MapStep::Option { key, value } => drop(self.options.insert(*key, *value)),
            MapStep::RemoveOption { key } => drop(self.options.remove(key)),
            MapStep::Backend { .. } | MapStep::Purge { .. } => {}
        }
    }
}

fn put<T: Copy + Default>(array: &mut Vec<T>, cell: u32, value: T) {
    let at = cell as usize;
    if array.len() <= at {
        array.resize(at + 1, T::default());
    }
    if let Some(c) = array.get_mut(at) {
        *c = value;
    }
}

//! The contents of the load balancer's BPF maps, and the steps that change them.
//!
//! The `kernel` crate reads the former and executes the latter. The [parent module](super) describes each map.
//! A *cell* is an element of an array, and a *row* is one service's range of cells in the lookup table `lut`.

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
    /// The rows whose contents are known. A plan writes every other row, which changes only the cells that differ.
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
        /// All zeros free the cell. The state `BACKEND_GONE` with a MAC marks a backend whose flows await the purge.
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
    /// Delete the flows of these backends, in one walk over the flow tables: the entries of `affinity` that name
    /// their cells, and those of `reverse` and `forward` that have their addresses.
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

    /// Applies a step to this copy, as the kernel would to the maps. A write past the end of `backends` is ignored.
    pub fn apply(&mut self, step: &MapStep) {
        match step {
            MapStep::Backend { cell, value } => self.set_backend(*cell, *value),
            MapStep::Lut { off, row } => self.lut.insert(*off, row.clone()),
            MapStep::Target { key, value } => {
                self.targets.insert(*key, *value);
            }
            MapStep::Service { key, value } => {
                self.services.insert(*key, *value);
            }
            MapStep::Option { key, value } => {
                self.options.insert(*key, *value);
            }
            MapStep::RemoveService { key } => {
                self.services.remove(key);
            }
            MapStep::RemoveTarget { key } => {
                self.targets.remove(key);
            }
            MapStep::RemoveOption { key } => {
                self.options.remove(key);
            }
            MapStep::Purge { .. } => {}
        }
    }

    fn set_backend(&mut self, cell: u32, value: Backend) {
        if cell >= self.sizes.backends {
            return;
        }
        let index = cell as usize;
        if self.backends.len() <= index {
            self.backends.resize(index + 1, Backend::default());
        }
        self.backends[index] = value;
    }
}

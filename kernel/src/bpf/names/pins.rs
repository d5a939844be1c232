//! The embedded object of the DNS program, and its pins in the BPF file system.

use std::{os::fd::OwnedFd, path::Path};

use ebpf_abi::names::{MAX_NAMES, NameEntry, NameKey, ViewEntry};

use crate::bpf::{
    error::BpfError,
    mirrored_map::MirroredMap,
    pinned_program::{self, PinnedProgram},
    table_array::{ArrayLayout, GrowingTable, TableKind},
};

pub(super) const PROGRAM: &str = "netd_names";
const VIEWS: &str = "views";
const MAPS: [&str; 3] = [VIEWS, "last_view", "answers"];

pub(super) static NAMES: ArrayLayout = ArrayLayout {
    name: "name_table",
    kind: TableKind::Hash,
    key_size: size_of::<NameKey>(),
    value_size: size_of::<NameEntry>(),
    initial_entries: &[1024],
};

static PINNED: PinnedProgram = PinnedProgram {
    object: aya::include_bytes_aligned!("../../../../ebpf/names.bpf.o"),
    hash: env!("NETD_NAMES_OBJECT"),
    program: PROGRAM,
    maps: &MAPS,
    arrays: &[&NAMES],
    abi: ebpf_abi::names::ABI,
};

/// Adopts or loads the program. Returns it, the table of names, and the other maps in the order of [`MAPS`].
pub(super) fn open(dir: &Path) -> Result<(OwnedFd, GrowingTable, [OwnedFd; 3]), BpfError> {
    let program = PINNED.open(dir, || Ok(()))?;
    let names = PINNED.growing_table(dir, &NAMES, MAX_NAMES)?;
    let [views, last_view, answers] = MAPS.map(|map| PINNED.map(dir, map));
    Ok((program, names, [views?, last_view?, answers?]))
}

/// Silences the program in all namespaces, and removes `dir` if it exists.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if PINNED.map_pin(dir, VIEWS).exists() {
        // Filters keep the program alive without its pins, but it answers nothing without a view.
        let mut views = MirroredMap::<u32, ViewEntry>::open(VIEWS, PINNED.map(dir, VIEWS)?)?;
        views.sync(&Default::default())?;
    }
    pinned_program::remove(dir)
}

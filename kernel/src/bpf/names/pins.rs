//! The embedded object of the DNS program, and its pins in the BPF file system.

use std::{os::fd::OwnedFd, path::Path};

use ebpf_abi::names::ViewEntry;

use crate::bpf::{
    error::BpfError,
    mirrored_map::MirroredMap,
    pinned_program::{self, PinnedProgram},
};

pub(super) const PROGRAM: &str = "netd_names";
const VIEWS: &str = "views";
const MAPS: [&str; 4] = ["names", VIEWS, "last_view", "answers"];

static PINNED: PinnedProgram = PinnedProgram {
    object: aya::include_bytes_aligned!("../../../../ebpf/names.bpf.o"),
    hash: env!("NETD_NAMES_OBJECT"),
    program: PROGRAM,
    maps: &MAPS,
    abi: ebpf_abi::names::ABI,
};

/// Adopts or loads the program. Returns it and its maps, in the order of [`MAPS`].
pub(super) fn open(dir: &Path) -> Result<(OwnedFd, [OwnedFd; 4]), BpfError> {
    let program = PINNED.open(dir, || Ok(()))?;
    let [names, views, last_view, answers] = MAPS.map(|map| PINNED.map(dir, map));
    Ok((program, [names?, views?, last_view?, answers?]))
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

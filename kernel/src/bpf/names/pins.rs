//! The pins of the DNS program.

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

/// Returns the program and [`MAPS`].
pub(super) fn open(dir: &Path) -> Result<(OwnedFd, [OwnedFd; 4]), BpfError> {
    let program = PINNED.open(dir, || Ok(()))?;
    let [names, views, last_view, answers] = MAPS.map(|map| PINNED.map(dir, map));
    Ok((program, [names?, views?, last_view?, answers?]))
}

/// Silences the program in all namespaces, and removes `dir` if it exists.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if PINNED.map_pin(dir, VIEWS).exists() {
        MirroredMap::<u32, ViewEntry>::open(VIEWS, PINNED.map(dir, VIEWS)?, false)?.sync(&Default::default())?;
    }
    pinned_program::remove(dir)
}

//! The object of the policy program, and access to its pinned maps.

use std::{os::fd::AsFd as _, path::Path};

use ebpf_abi::policy::state;

use crate::bpf::{
    error::{BpfError, map_error},
    pinned_program::PinnedProgram,
    sys,
};

pub(super) static PINNED: PinnedProgram = PinnedProgram {
    object: aya::include_bytes_aligned!("../../../../ebpf/policy.bpf.o"),
    hash: env!("NETD_POLICY_OBJECT"),
    program: "netd_policy",
    maps: &[
        "state",
        "probe_key",
        "guards",
        "devices",
        "peers",
        "ranges",
        "hosts",
        "rules",
        "transient",
        "streams",
        "datagrams",
        "fragments",
        "hits",
        "misses",
    ],
    arrays: &[],
    abi: ebpf_abi::policy::ABI,
};

/// The program for tcx links.
pub(super) const LINKED: &str = "netd_policy_out";

/// Reads one of the program's global variables. `cell` is a constant of [`state`].
pub(super) fn read_state(dir: &Path, cell: u32) -> Result<u64, BpfError> {
    Ok(sys::lookup(PINNED.map(dir, "state")?.as_fd(), &cell)
        .map_err(map_error("state", "read"))?
        .unwrap_or_default())
}

pub(super) fn write_state(dir: &Path, cell: u32, value: u64) -> Result<(), BpfError> {
    sys::update(PINNED.map(dir, "state")?.as_fd(), &cell, &value).map_err(map_error("state", "write"))
}

/// Increments the generation of the rules, so that the program checks each flow again at its next packet.
/// Returns the new generation.
pub(super) fn raise_generation(dir: &Path) -> Result<u64, BpfError> {
    // The reconciler and the API both raise it.
    static INCREMENT_LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _guard = INCREMENT_LOCK.lock();
    let next = read_state(dir, state::GENERATION)? + 1;
    write_state(dir, state::GENERATION, next)?;
    Ok(next)
}

//! Loads the DNS program, or adopts its pins. Their names carry the version, so no netd opens those of another.

use std::{
    fs, io,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
};

use aya::{EbpfLoader, programs::SchedClassifier};
use names_abi::{ABI, ViewEntry};

use crate::bpf::{bpffs, error::BpfError, mirrored_map::MirroredMap, object, sys};

static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../../ebpf/names/netd.bpf.o");

pub(super) const PROGRAM: &str = "netd_names";
const PROGRAM_PIN: &str = concat!("prog_", env!("NETD_NAMES_OBJECT"));
const MAPS: [&str; 4] = ["names", "views", "last_view", "answers"];

fn map_pin(map: &str) -> String {
    format!("map_{map}_{ABI}")
}

/// Returns the program and [`MAPS`].
pub(super) fn open(dir: &Path) -> Result<(OwnedFd, [OwnedFd; 4]), BpfError> {
    bpffs::ensure(dir)?;
    let maps = MAPS.map(map_pin);
    if !dir.join(PROGRAM_PIN).exists() || !maps.iter().all(|pin| dir.join(pin).exists()) {
        // A running program keeps its maps without their pins, until its filters are replaced.
        unpin_except(dir, &maps)?;
        load(dir)?;
    }
    let get = |pin: &str| sys::get(&dir.join(pin)).map_err(|e| object::syscall("open", e, &dir.join(pin)));
    let [names, views, last_view, answers] = maps.map(|pin| get(&pin));
    Ok((get(PROGRAM_PIN)?, [names?, views?, last_view?, answers?]))
}

fn load(dir: &Path) -> Result<(), BpfError> {
    let mut loader = EbpfLoader::new();
    for map in MAPS {
        loader.map_pin_path(map, dir.join(map_pin(map)));
    }
    let mut loaded = loader.load(OBJECT).map_err(|e| object::loading(&e, dir))?;
    let program = loaded.program_mut(PROGRAM);
    let program = program.ok_or_else(|| BpfError::Object(format!("it has no program {PROGRAM}")))?;
    let program: &mut SchedClassifier = program.try_into().map_err(object::text)?;
    object::undisturbed(|| program.load()).map_err(|e| BpfError::Program {
        program: PROGRAM,
        reason: object::tail(&model::error::chain(&e)),
    })?;
    let pin = dir.join(PROGRAM_PIN);
    sys::pin(program.fd().map_err(object::text)?.as_fd(), &pin).map_err(|e| bpffs::path("pin a program at", &pin, e))
}

fn unpin_except(dir: &Path, kept: &[String]) -> Result<(), BpfError> {
    let is_ours = |pin: &&String| pin.starts_with("map_") || pin.starts_with("prog_");
    for pin in bpffs::names(dir)?.iter().filter(is_ours) {
        if !kept.contains(pin) {
            bpffs::unpin(&dir.join(pin))?;
        }
    }
    Ok(())
}

/// Silences the program in all namespaces, and removes `dir` if it exists.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if !dir.exists() {
        return Ok(());
    }
    let views = dir.join(map_pin("views"));
    match sys::get(&views) {
        Ok(map) => _ = MirroredMap::<u32, ViewEntry>::open("views", map, false)?.sync(&Default::default())?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(object::syscall("open", e, &views)),
    }
    unpin_except(dir, &[])?;
    fs::remove_dir(dir).map_err(|e| bpffs::path("remove", dir, e))
}

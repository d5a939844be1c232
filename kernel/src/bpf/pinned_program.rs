//! Loads a BPF object whose maps have fixed sizes, or adopts what an earlier netd has pinned. The DNS,
//! policy and IPVS flow programs use this.
//!
//! A program's pin is named after the object's hash, and a map's after the version of its layout. So a new
//! program keeps the existing maps, and no netd opens a map with a layout that it does not know.

use std::{
    fs, io,
    os::fd::{AsFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use aya::{EbpfLoader, programs::SchedClassifier};

use super::{BpfError, bpffs, clock, object, sys};

/// The pin of the second program of [`PinnedProgram::open_pair`].
const OTHER_PIN: &str = "prog_other";

/// An embedded object, with the names of the program and maps to pin.
pub(super) struct PinnedProgram {
    pub(super) object: &'static [u8],
    /// The object's hash.
    pub(super) hash: &'static str,
    pub(super) program: &'static str,
    pub(super) maps: &'static [&'static str],
    /// The version of the maps' layouts.
    pub(super) abi: u32,
}

impl PinnedProgram {
    /// Opens the program pinned in `dir`, and loads it first if a pin is missing. `fill` then writes the maps
    /// before the load.
    pub(super) fn open(&self, dir: &Path, fill: impl FnOnce() -> Result<(), BpfError>) -> Result<OwnedFd, BpfError> {
        self.open_with(dir, None, fill)
    }

    /// Like [`PinnedProgram::open`], and also returns the program `other` of the same object.
    pub(super) fn open_pair(&self, dir: &Path, other: &'static str) -> Result<[OwnedFd; 2], BpfError> {
        Ok([
            self.open_with(dir, Some(other), || Ok(()))?,
            open_pin(&dir.join(OTHER_PIN))?,
        ])
    }

    fn open_with(
        &self,
        dir: &Path,
        other: Option<&'static str>,
        fill: impl FnOnce() -> Result<(), BpfError>,
    ) -> Result<OwnedFd, BpfError> {
        bpffs::ensure_dir(dir)?;
        let pin = dir.join(format!("prog_{}", self.hash));
        let maps = Vec::from_iter(self.maps.iter().map(|map| self.map_pin(dir, map)));

        let is_fully_pinned =
            pin.exists() && (other.is_none() || dir.join(OTHER_PIN).exists()) && maps.iter().all(|map| map.exists());
        if !is_fully_pinned {
            // A running program keeps its maps without their pins, until its filters are replaced.
            unpin_except(dir, &maps)?;
            let mut loaded = self.create_maps(dir)?;
            fill()?;
            if let Some(other) = other {
                Self::load_program(&mut loaded, other, &dir.join(OTHER_PIN))?;
            }
            // Comes last, so that the next start completes an interrupted load.
            Self::load_program(&mut loaded, self.program, &pin)?;
        }
        open_pin(&pin)
    }

    /// Pins the result of `create` as `map`, unless that exists. [`PinnedProgram::open`] then adopts it.
    pub(super) fn provide_map(
        &self,
        dir: &Path,
        map: &str,
        create: fn() -> io::Result<OwnedFd>,
    ) -> Result<(), BpfError> {
        bpffs::ensure_dir(dir)?;
        let pin = self.map_pin(dir, map);
        if pin.exists() {
            return Ok(());
        }

        // A pinned program does not know the new map, so it must be loaded again.
        let maps = Vec::from_iter(self.maps.iter().map(|map| self.map_pin(dir, map)));
        unpin_except(dir, &maps)?;
        let created = create().map_err(|e| object::syscall_error("create BPF maps", e, dir))?;
        sys::pin(created.as_fd(), &pin).map_err(|e| bpffs::path_error("pin a map at", &pin, e))
    }

    pub(super) fn map_pin(&self, dir: &Path, map: &str) -> PathBuf {
        dir.join(format!("map_{map}_{}", self.abi))
    }

    /// Opens one of the pinned maps.
    pub(super) fn map(&self, dir: &Path, map: &str) -> Result<OwnedFd, BpfError> {
        open_pin(&self.map_pin(dir, map))
    }

    fn create_maps(&self, dir: &Path) -> Result<aya::Ebpf, BpfError> {
        let mut loader = EbpfLoader::new();
        for map in self.maps {
            loader.map_pin_path(map, self.map_pin(dir, map));
        }
        object::create_maps(
            loader,
            &clock::adapt_to_kernel(self.object).map_err(object::object_error)?,
            dir,
        )
    }

    fn load_program(loaded: &mut aya::Ebpf, name: &'static str, pin: &Path) -> Result<(), BpfError> {
        let program = loaded.program_mut(name);
        let program = program.ok_or_else(|| BpfError::Object(format!("it has no program {name}")))?;
        let program: &mut SchedClassifier = program.try_into().map_err(object::object_error)?;
        object::retry_interrupted_load(|| program.load()).map_err(|e| BpfError::Program {
            program: name,
            reason: object::log_tail(&model::error::chain(&e)),
        })?;

        let fd = program.fd().map_err(object::object_error)?;
        sys::pin(fd.as_fd(), pin).map_err(|e| bpffs::path_error("pin a program at", pin, e))
    }
}

/// Removes the pins of every version and `dir`, if it exists. The program ends with its last filter.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if !dir.exists() {
        return Ok(());
    }
    unpin_except(dir, &[])?;
    fs::remove_dir(dir).map_err(|e| bpffs::path_error("remove", dir, e))
}

fn open_pin(pin: &Path) -> Result<OwnedFd, BpfError> {
    sys::open_pin(pin).map_err(|e| object::syscall_error("open", e, pin))
}

fn unpin_except(dir: &Path, kept: &[PathBuf]) -> Result<(), BpfError> {
    for name in bpffs::list_pins(dir)? {
        let is_ours = name.starts_with("map_") || name.starts_with("prog_");
        let pin = dir.join(name);
        if is_ours && !kept.contains(&pin) {
            bpffs::unpin(&pin)?;
        }
    }
    Ok(())
}

//! Loads an object with fixed maps, or adopts its pins.
//!
//! The names of the pins carry versions. So a new program adopts the maps, and no netd opens foreign layouts.

use std::{
    fs,
    os::fd::{AsFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use aya::{EbpfLoader, programs::SchedClassifier};

use super::{BpfError, bpffs, clock, object, sys};

const OTHER_PIN: &str = "prog_other";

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
    /// Returns the program. `fill` writes the maps before a program is loaded.
    pub(super) fn open(&self, dir: &Path, fill: impl FnOnce() -> Result<(), BpfError>) -> Result<OwnedFd, BpfError> {
        self.open_with(dir, None, fill)
    }

    /// Returns the program, and another one of its object.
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
        bpffs::ensure(dir)?;
        let pin = dir.join(format!("prog_{}", self.hash));
        let maps = Vec::from_iter(self.maps.iter().map(|map| self.map_pin(dir, map)));
        if !pin.exists() || (other.is_some() && !dir.join(OTHER_PIN).exists()) || !maps.iter().all(|map| map.exists()) {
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

    pub(super) fn map_pin(&self, dir: &Path, map: &str) -> PathBuf {
        dir.join(format!("map_{map}_{}", self.abi))
    }

    pub(super) fn map(&self, dir: &Path, map: &str) -> Result<OwnedFd, BpfError> {
        open_pin(&self.map_pin(dir, map))
    }

    fn create_maps(&self, dir: &Path) -> Result<aya::Ebpf, BpfError> {
        let mut loader = EbpfLoader::new();
        for map in self.maps {
            loader.map_pin_path(map, self.map_pin(dir, map));
        }
        object::create_maps(loader, &clock::adapt(self.object).map_err(object::text)?, dir)
    }

    fn load_program(loaded: &mut aya::Ebpf, name: &'static str, pin: &Path) -> Result<(), BpfError> {
        let program = loaded.program_mut(name);
        let program = program.ok_or_else(|| BpfError::Object(format!("it has no program {name}")))?;
        let program: &mut SchedClassifier = program.try_into().map_err(object::text)?;
        object::undisturbed(|| program.load()).map_err(|e| BpfError::Program {
            program: name,
            reason: object::tail(&model::error::chain(&e)),
        })?;
        sys::pin(program.fd().map_err(object::text)?.as_fd(), pin).map_err(|e| bpffs::path("pin a program at", pin, e))
    }
}

/// Removes the pins of every version and `dir`, if it exists. The program ends with its last filter.
pub fn remove(dir: &Path) -> Result<(), BpfError> {
    if !dir.exists() {
        return Ok(());
    }
    unpin_except(dir, &[])?;
    fs::remove_dir(dir).map_err(|e| bpffs::path("remove", dir, e))
}

fn open_pin(pin: &Path) -> Result<OwnedFd, BpfError> {
    sys::get(pin).map_err(|e| object::syscall("open", e, pin))
}

fn unpin_except(dir: &Path, kept: &[PathBuf]) -> Result<(), BpfError> {
    let is_ours = |name: &String| name.starts_with("map_") || name.starts_with("prog_");
    let pins = bpffs::names(dir)?
        .into_iter()
        .filter(is_ours)
        .map(|name| dir.join(name));
    pins.filter(|pin| !kept.contains(pin))
        .try_for_each(|pin| bpffs::unpin(&pin))
}

//! Loads a BPF object, or adopts what an earlier netd has pinned. The DNS, policy, NAT64 and IPVS flow programs use
//! this. Their maps have fixed sizes, except for the tables inside [arrays of maps](super::table_array).
//!
//! A program's pin is named after the object's hash, and a map's after the version of its layout. So a new
//! program keeps the existing maps, and no netd opens a map with a layout that it does not know.

use std::{
    fs,
    os::fd::{AsFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use aya::{EbpfLoader, programs::SchedClassifier};

use super::{
    BpfError, bpffs, clock,
    error::map_error,
    heap_burst::HeapBurst,
    object, sys,
    table_array::{ArrayLayout, GrowingTable, TableArray},
};

/// The pin of the second program of [`PinnedProgram::open_pair`].
const OTHER_PIN: &str = "prog_other";

/// An embedded object, with the names of the program and maps to pin.
pub(super) struct PinnedProgram {
    pub(super) object: &'static [u8],
    /// The object's hash.
    pub(super) hash: &'static str,
    pub(super) program: &'static str,
    pub(super) maps: &'static [&'static str],
    /// Further maps, which netd creates in place of the loader.
    pub(super) arrays: &'static [&'static ArrayLayout],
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
        let maps = Vec::from_iter(self.map_names().map(|map| self.map_pin(dir, map)));

        let is_fully_pinned =
            pin.exists() && (other.is_none() || dir.join(OTHER_PIN).exists()) && maps.iter().all(|map| map.exists());
        if !is_fully_pinned {
            // A running program keeps its maps without their pins, until its filters are replaced.
            unpin_except(dir, &maps)?;

            for layout in self.arrays {
                self.provide_array(dir, layout)?;
            }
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

    fn map_names(&self) -> impl Iterator<Item = &'static str> {
        let arrays = self.arrays.iter().map(|layout| layout.name);
        self.maps.iter().copied().chain(arrays)
    }

    /// Creates and pins an array of maps, unless it exists. The loader then adopts it.
    fn provide_array(&self, dir: &Path, layout: &'static ArrayLayout) -> Result<(), BpfError> {
        let pin = self.map_pin(dir, layout.name);
        if pin.exists() {
            return Ok(());
        }

        let array = layout
            .create()
            .map_err(|e| object::syscall_error("create BPF maps", e, dir))?;
        sys::pin(array.as_fd(), &pin).map_err(|e| bpffs::path_error("pin a map at", &pin, e))
    }

    /// Opens one of the pinned arrays of maps.
    pub(super) fn array(&self, dir: &Path, layout: &'static ArrayLayout) -> Result<TableArray, BpfError> {
        Ok(TableArray {
            layout,
            fd: self.map(dir, layout.name)?,
        })
    }

    /// Opens the only table of an array, which may grow to `max_entries`.
    pub(super) fn growing_table(
        &self,
        dir: &Path,
        layout: &'static ArrayLayout,
        max_entries: usize,
    ) -> Result<GrowingTable, BpfError> {
        GrowingTable::open(self.array(dir, layout)?, max_entries).map_err(map_error(layout.name, "open"))
    }

    pub(super) fn map_pin(&self, dir: &Path, map: &str) -> PathBuf {
        dir.join(format!("map_{map}_{}", self.abi))
    }

    /// Opens one of the pinned maps.
    pub(super) fn map(&self, dir: &Path, map: &str) -> Result<OwnedFd, BpfError> {
        open_pin(&self.map_pin(dir, map))
    }

    fn create_maps(&self, dir: &Path) -> Result<aya::Ebpf, BpfError> {
        let _burst = HeapBurst::begin();
        let mut loader = EbpfLoader::new();
        for map in self.map_names() {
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

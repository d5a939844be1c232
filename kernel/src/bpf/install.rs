//! Brings the pinned maps and programs to one build and one set of sizes, without losing a packet.
//!
//! A map cannot change its *shape* (type, key and value size, capacity), so a *successor* replaces it. Most
//! maps are simply copied. The maps of flows change with every packet, so the old one stays pinned as the
//! *former* map, and *bridging* programs use both until its entries are merged. Then the final programs
//! take over.
//!
//! docs/design/ebpf-maps.md gives the steps. netd may die after any of them, and the next one finishes the work.

use std::{
    collections::BTreeMap,
    fs, io,
    mem::offset_of,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
};

use aya::programs::SchedClassifier;
use ebpf_abi::{
    ABI, NodeCfg,
    migration::{FLOW_MAPS, LoadSettings},
    size::{FLOWS_PER_EXTRA, LOADS},
};
use mesh::ebpf::Sizes;

use super::{
    BpfError, Lut, bpffs,
    hooks::{self, Hook, HookState},
    map_copy::UntypedMap,
    multicast,
    object::{self, Build, Shapes, map_pin},
    sys,
};

/// `NodeCfg::object` while an installation is under way. No build has this hash, so each one starts over.
const UNFINISHED: [u32; 2] = [0; 2];
/// The value size that [`Lut`] needs in order to copy a table through memory.
const LUT_VALUE_SIZE: u32 = size_of::<u32>() as u32;

/// The result of [`Installation::finish`].
pub(super) struct Installed {
    pub(super) programs: BTreeMap<Hook, SchedClassifier>,
    pub(super) sizes: Sizes,
    /// Every map was there, with the right shape.
    pub(super) adopted_maps: bool,
    /// Other programs were attached to a device.
    pub(super) replaced_programs: bool,
}

/// A replaced map of flows, which the bridging programs still use.
struct FormerMap {
    pin: PathBuf,
    value_size: u32,
}

/// Verified programs and empty maps, ready to replace the running ones.
pub struct Installation {
    dir: PathBuf,
    hash: [u32; 2],
    wanted: Shapes,
    sizes: Sizes,
    adopted_maps: bool,
    /// Pinned maps that get a successor of another shape.
    changed: Vec<String>,
    /// Programs that also use the former maps of flows, if there are any.
    bridging_programs: Option<aya::Ebpf>,
    /// `None` if the right programs run already.
    final_programs: Option<aya::Ebpf>,
}

impl Installation {
    /// Creates the maps and loads the programs. This is the slow part, and changes nothing that runs.
    ///
    /// `choose_sizes` gets the sizes of the pinned maps, or else the build's own. Fails if the maps have
    /// another ABI, or if the kernel refuses a map or a program.
    pub(super) fn prepare(
        dir: &Path,
        build: Build<'_>,
        choose_sizes: impl FnOnce(Sizes) -> Sizes,
    ) -> Result<Self, BpfError> {
        bpffs::ensure_dir(dir)?;
        let mut wanted = build.shapes()?;
        let found = pinned_shapes(dir, &wanted)?;
        let running = running_object(dir)?;
        let sizes = choose_sizes(sizes_of(&found));
        apply_sizes(&mut wanted, sizes);

        let changed = found.iter().filter(|(name, shape)| wanted.get(*name) != Some(shape));
        let mut installation = Installation {
            dir: dir.to_owned(),
            hash: build.hash,
            sizes,
            adopted_maps: found == wanted,
            changed: changed.map(|(name, _)| name.clone()).collect(),
            wanted,
            bridging_programs: None,
            final_programs: None,
        };

        let is_current = installation.adopted_maps && running == build.hash && object::all_pinned(dir);
        if !is_current {
            // An interrupted installation may have left successors, which the loader would adopt.
            installation.unpin_successors()?;
            if let Err(e) = installation.load_programs(build) {
                installation.unpin_successors()?;
                return Err(e);
            }
        }
        Ok(installation)
    }

    /// Exchanges maps and programs. Nothing may have replaced a map since [`Installation::prepare`].
    pub(super) fn finish(mut self) -> Result<Installed, BpfError> {
        let mut replaced_programs = false;
        if let Some(final_programs) = self.final_programs.take() {
            let dir = &self.dir;
            record_object(dir, UNFINISHED)?;
            self.changed.iter().try_for_each(|name| self.promote_successor(name))?;
            if let Some(bridging_programs) = self.bridging_programs.take() {
                switch_programs(dir, bridging_programs)?;
                FLOW_MAPS.iter().try_for_each(|name| merge_former(dir, name))?;
            }
            replaced_programs = switch_programs(dir, final_programs)?;
            self.unpin_unwanted_maps()?;
            record_object(dir, self.hash)?;
        }

        Ok(Installed {
            programs: object::open_pinned_programs(&self.dir)?,
            sizes: self.sizes,
            adopted_maps: self.adopted_maps,
            replaced_programs,
        })
    }

    fn unpin_unwanted_maps(&self) -> Result<(), BpfError> {
        for pin in bpffs::list_pins(&self.dir)? {
            if let Some(name) = pin.strip_prefix("map_")
                && !self.wanted.contains_key(name)
            {
                bpffs::unpin(&self.dir.join(pin))?;
            }
        }
        Ok(())
    }

    /// Loads the final programs, and bridging ones if there are former maps. Programs hold on to their maps, so
    /// the final ones must not know the former maps.
    fn load_programs(&mut self, build: Build<'_>) -> Result<(), BpfError> {
        let mut formers = BTreeMap::new();
        for name in FLOW_MAPS {
            // An interrupted installation may have left a former map, and the programs can use only one. If the
            // current map is about to become the former one, it takes in the leftover's flows first.
            let pin = if self.is_changed(name) {
                merge_former(&self.dir, name)?;
                map_pin(&self.dir, name)
            } else {
                former_pin(&self.dir, name)
            };
            if let Some(map) = open_map(&pin)? {
                formers.insert(
                    name,
                    FormerMap {
                        pin,
                        value_size: map.shape.value,
                    },
                );
            }
        }

        if !formers.is_empty() {
            self.bridging_programs = Some(self.load(build, &formers)?);
        }
        self.final_programs = Some(self.load(build, &BTreeMap::new())?);
        Ok(())
    }

    /// Loads the programs with the wanted maps and with `formers`.
    fn load(&self, build: Build<'_>, formers: &BTreeMap<&str, FormerMap>) -> Result<aya::Ebpf, BpfError> {
        let mut pins = BTreeMap::new();
        for name in self.wanted.keys() {
            let pin = if self.is_changed(name) {
                successor_pin(&self.dir, name)
            } else {
                map_pin(&self.dir, name)
            };
            pins.insert(name.clone(), pin);
        }
        for (name, former) in formers {
            pins.insert(format!("former_{name}"), former.pin.clone());
        }

        let settings = LoadSettings {
            flows: self.sizes.flows,
            former_value: FLOW_MAPS.map(|name| formers.get(name).map_or(0, |former| former.value_size)),
        };
        build.load(&self.dir, &self.wanted, &pins, &settings)
    }

    /// Puts a map's successor in its place. A map of flows becomes the former map, and any other is copied.
    fn promote_successor(&self, name: &str) -> Result<(), BpfError> {
        let pin = map_pin(&self.dir, name);
        let next = successor_pin(&self.dir, name);
        if let Some((old, new)) = open_map(&pin)?.zip(open_map(&next)?) {
            if FLOW_MAPS.contains(&name) {
                let former = former_pin(&self.dir, name);
                bpffs::unpin(&former)?;
                sys::pin(old.fd.as_fd(), &former).map_err(|e| bpffs::path_error("pin a map at", &former, e))?;
            } else if name == "lut" && old.shape.value == LUT_VALUE_SIZE && new.shape.value == LUT_VALUE_SIZE {
                // The lookup table is large, and much faster to copy through memory.
                Lut::new(old.fd, old.shape.entries).copy_to(&mut Lut::new(new.fd, new.shape.entries))?;
            } else {
                old.copy_to(&new)
                    .map_err(|e| bpffs::path_error("copy the map", &pin, e))?;
            }
        }
        fs::rename(&next, &pin).map_err(|e| bpffs::path_error("rename", &next, e))
    }

    fn is_changed(&self, name: &str) -> bool {
        self.changed.iter().any(|changed| changed == name)
    }

    fn unpin_successors(&self) -> Result<(), BpfError> {
        let mut pins = self.changed.iter().map(|name| successor_pin(&self.dir, name));
        pins.try_for_each(|pin| bpffs::unpin(&pin))
    }
}

/// Pins the programs and exchanges the attached ones. Returns whether there were any. Leaves vanished devices to
/// `DataPath::sweep`, since their ifindex may have been reused.
fn switch_programs(dir: &Path, mut loaded: aya::Ebpf) -> Result<bool, BpfError> {
    object::pin_programs(dir, &mut loaded)?;
    let mut programs = object::open_pinned_programs(dir)?;
    let mut replaced = false;
    for ((hook, ifindex), kind) in hooks::read_attachments(dir)? {
        let program = programs.get_mut(&hook).ok_or_else(|| object::no_program(hook))?;
        if hooks::check_state(dir, hook, ifindex, kind, program)? == HookState::Other {
            hooks::replace(dir, hook, ifindex, kind, program)?;
            replaced = true;
        }
    }
    Ok(replaced)
}

/// Copies the flows that the map `name` lacks from its former map, if it has one.
fn merge_former(dir: &Path, name: &str) -> Result<(), BpfError> {
    let pin = former_pin(dir, name);
    match open_map(&pin)?.zip(open_map(&map_pin(dir, name))?) {
        Some((former, current)) => former
            .merge_into(&current)
            .map_err(|e| bpffs::path_error("copy the map", &pin, e)),
        None => Ok(()),
    }
}

pub(super) fn former_pin(dir: &Path, name: &str) -> PathBuf {
    map_pin(dir, &format!("former_{name}"))
}

fn successor_pin(dir: &Path, name: &str) -> PathBuf {
    map_pin(dir, &format!("next_{name}"))
}

fn open_map(pin: &Path) -> Result<Option<UntypedMap>, BpfError> {
    UntypedMap::open(pin).map_err(|e| object::syscall_error("open pinned maps", e, pin))
}

/// The shapes of those `wanted` maps that are pinned. Fails if one cannot be copied.
fn pinned_shapes(dir: &Path, wanted: &Shapes) -> Result<Shapes, BpfError> {
    let mut found = Shapes::new();
    for (name, wanted) in wanted {
        let path = map_pin(dir, name);
        let Some(UntypedMap { shape, .. }) = open_map(&path)? else {
            continue;
        };
        if (shape.kind, shape.key) != (wanted.kind, wanted.key) {
            let [found, wanted] = [&shape, wanted].map(|s| format!("type {} and keys of {} bytes", s.kind, s.key));
            return Err(BpfError::Shape { path, found, wanted });
        }
        found.insert(name.clone(), shape);
    }
    Ok(found)
}

/// Derives the sizes from the capacities of the pinned maps. A missing map has its default size.
fn sizes_of(found: &Shapes) -> Sizes {
    let defaults = Sizes::default();
    let capacity = |name: &str, default| found.get(name).map_or(default, |shape| shape.entries);
    Sizes {
        flows: capacity("affinity", defaults.flows),
        services: capacity("services", defaults.services),
        backends: capacity("backends", defaults.backends),
        lut: capacity("lut", defaults.lut),
        targets: capacity("targets", defaults.targets),
        options: capacity("options", defaults.options),
        routes: capacity("routes", defaults.routes),
        group_members: capacity(multicast::RECEIVERS, defaults.group_members),
    }
}

/// Sets the capacity of each map that depends on `sizes`.
fn apply_sizes(shapes: &mut Shapes, sizes: Sizes) {
    for (name, shape) in shapes {
        shape.entries = match name.as_str() {
            "affinity" | "reverse" => sizes.flows,
            "forward" | "sticky" | "probation" | "direct_open" | "direct_recent" => sizes.flows / FLOWS_PER_EXTRA,
            "services" => sizes.services,
            "backends" => sizes.backends,
            "backend_loads" => sizes.backends.max(LOADS),
            "lut" => sizes.lut,
            "targets" => sizes.targets,
            "options" => sizes.options,
            "routes" => sizes.routes,
            multicast::RECEIVERS | multicast::SENDERS => sizes.group_members,
            _ => shape.entries,
        };
    }
}

/// Passes the value of the map `config` to `change`, and writes it back if it changed. Does nothing without
/// that map. The value is a slice of words, because another build's `NodeCfg` may be longer than this
/// one's.
fn with_config_words(dir: &Path, change: impl FnOnce(&mut [[u8; 4]])) -> Result<(), BpfError> {
    let pin = map_pin(dir, "config");
    let map = open_map(&pin)?;
    let Some(entries) = map.as_ref().and_then(UntypedMap::entries) else {
        return Ok(());
    };

    let access_error = |e: io::Error| bpffs::path_error("access", &pin, e);
    let mut before = Vec::new();
    entries.read(|_, value| before = value.to_vec()).map_err(access_error)?;
    let mut after = before.clone();
    change(after.as_chunks_mut().0);
    if after == before {
        return Ok(());
    }
    entries.write_one(&0u32.to_ne_bytes(), &after, 0).map_err(access_error)
}

/// Position of `NodeCfg::object` in words.
const OBJECT_WORD: usize = offset_of!(NodeCfg, object) / 4;
const ABI_WORD: usize = offset_of!(NodeCfg, abi) / 4;

/// The hash of the build that was installed last. Fails if it has another ABI.
fn running_object(dir: &Path) -> Result<[u32; 2], BpfError> {
    let mut abi = 0;
    let mut hash = UNFINISHED;
    with_config_words(dir, |words| {
        let word = |index: usize| words.get(index).map_or(0, |word| u32::from_ne_bytes(*word));
        abi = word(ABI_WORD);
        hash = [word(OBJECT_WORD), word(OBJECT_WORD + 1)];
    })?;

    // The ABI is 0 until a configuration has been written.
    if abi != 0 && abi != ABI {
        return Err(BpfError::Abi {
            path: dir.to_owned(),
            found: abi,
            wanted: ABI,
        });
    }
    Ok(hash)
}

fn record_object(dir: &Path, hash: [u32; 2]) -> Result<(), BpfError> {
    with_config_words(dir, |words| {
        for (word, half) in words.iter_mut().skip(OBJECT_WORD).zip(hash) {
            *word = half.to_ne_bytes();
        }
    })
}

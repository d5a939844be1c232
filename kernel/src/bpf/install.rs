//! Brings the pinned maps and programs to one build and one set of sizes, without losing a packet.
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
    size::FLOWS_PER_EXTRA,
};
use mesh::ebpf::Sizes;

use super::{
    BpfError, bpffs,
    hooks::{self, Hook, HookState},
    map_copy::UntypedMap,
    object::{self, Build, Shapes, map_pin},
};

/// `NodeCfg::object` while an installation is under way. No build has this hash, so each one starts over.
const UNFINISHED: [u32; 2] = [0; 2];

pub(super) struct Installed {
    pub(super) programs: BTreeMap<Hook, SchedClassifier>,
    pub(super) sizes: Sizes,
    /// Every map was there, with the right shape.
    pub(super) adopted_maps: bool,
    /// Other programs were attached to a device.
    pub(super) replaced_programs: bool,
}

/// `choose` gets the sizes of the pinned maps, or else the build's own. Fails before any change if the maps have
/// another ABI, or if the kernel refuses a map or a program.
pub(super) fn install(
    dir: &Path,
    build: Build<'_>,
    choose: impl FnOnce(Sizes) -> Sizes,
) -> Result<Installed, BpfError> {
    bpffs::ensure(dir)?;
    let mut wanted = build.shapes()?;
    let found = pinned_shapes(dir, &wanted)?;
    let running = running_object(dir)?;
    let sizes = choose(sizes_of(&found));
    resize(&mut wanted, sizes);
    let adopted_maps = found == wanted;
    let mut replaced_programs = false;
    if !adopted_maps || running != build.hash || !object::all_pinned(dir) {
        let changed = found.iter().filter(|(name, shape)| wanted.get(*name) != Some(shape));
        let work = Installation {
            dir,
            build,
            wanted: &wanted,
            flows: sizes.flows,
            changed: changed.map(|(name, _)| name.as_str()).collect(),
        };
        let done = work.run();
        work.unpin_successors()?;
        replaced_programs = done?;
    }
    Ok(Installed {
        programs: object::pinned(dir)?,
        sizes,
        adopted_maps,
        replaced_programs,
    })
}

struct Installation<'a> {
    dir: &'a Path,
    build: Build<'a>,
    wanted: &'a Shapes,
    flows: u32,
    /// Pinned maps that get a successor of another shape.
    changed: Vec<&'a str>,
}

impl Installation<'_> {
    /// Returns whether it replaced an attached program.
    fn run(&self) -> Result<bool, BpfError> {
        let dir = self.dir;
        self.unpin_successors()?;
        let mut formers = BTreeMap::new();
        for name in FLOW_MAPS {
            // A former map that is already there stems from an unfinished installation.
            let pin = if self.changed.contains(&name) {
                merge_former(dir, name)?;
                map_pin(dir, name)
            } else {
                former_pin(dir, name)
            };
            formers.extend(open(&pin)?.map(|map| (name, (pin, map.shape.value))));
        }
        let programs = self.load(&self.changed, &formers)?;
        record_object(dir, UNFINISHED)?;
        for name in &self.changed {
            self.succeed(name)?;
        }
        let replaced = switch(dir, programs)?;
        if !formers.is_empty() {
            formers.keys().try_for_each(|name| merge_former(dir, name))?;
            // Programs hold on to their maps.
            switch(dir, self.load(&[], &BTreeMap::new())?)?;
        }
        for pin in bpffs::names(dir)? {
            if pin
                .strip_prefix("map_")
                .is_some_and(|name| !self.wanted.contains_key(name))
            {
                bpffs::unpin(&dir.join(pin))?;
            }
        }
        record_object(dir, self.build.hash)?;
        Ok(replaced)
    }

    /// Loads the programs with new maps for `successors`. `formers` has a pin and the bytes of a value.
    fn load(&self, successors: &[&str], formers: &BTreeMap<&str, (PathBuf, u32)>) -> Result<aya::Ebpf, BpfError> {
        let pin = |name: &str| match successors.contains(&name) {
            true => successor_pin(self.dir, name),
            false => map_pin(self.dir, name),
        };
        let current = self.wanted.keys().map(|name| (name.clone(), pin(name)));
        let former = formers
            .iter()
            .map(|(name, (pin, _))| (format!("former_{name}"), pin.clone()));
        let settings = LoadSettings {
            flows: self.flows,
            former_value: FLOW_MAPS.map(|name| formers.get(name).map_or(0, |(_, bytes)| *bytes)),
        };
        self.build
            .load(self.dir, self.wanted, &current.chain(former).collect(), &settings)
    }

    /// Puts a map's successor in its place.
    fn succeed(&self, name: &str) -> Result<(), BpfError> {
        let (pin, next) = (map_pin(self.dir, name), successor_pin(self.dir, name));
        if let Some((old, new)) = open(&pin)?.zip(open(&next)?) {
            if FLOW_MAPS.contains(&name) {
                let former = former_pin(self.dir, name);
                bpffs::unpin(&former)?;
                super::sys::pin(old.fd.as_fd(), &former).map_err(|e| bpffs::path("pin a map at", &former, e))?;
            } else {
                old.copy_to(&new).map_err(|e| bpffs::path("copy the map", &pin, e))?;
            }
        }
        fs::rename(&next, &pin).map_err(|e| bpffs::path("rename", &next, e))
    }

    fn unpin_successors(&self) -> Result<(), BpfError> {
        let mut pins = self.changed.iter().map(|name| successor_pin(self.dir, name));
        pins.try_for_each(|pin| bpffs::unpin(&pin))
    }
}

/// Pins the programs and exchanges the attached ones. Returns whether there were any. Leaves vanished devices to
/// `DataPath::sweep`, since their ifindex may have been reused.
fn switch(dir: &Path, mut loaded: aya::Ebpf) -> Result<bool, BpfError> {
    object::pin_programs(dir, &mut loaded)?;
    let mut programs = object::pinned(dir)?;
    let mut replaced = false;
    for ((hook, ifindex), kind) in hooks::read(dir)? {
        let program = programs.get_mut(&hook).ok_or_else(|| object::no_program(hook))?;
        if hooks::state(dir, hook, ifindex, kind, program)? == HookState::Other {
            hooks::replace(dir, hook, ifindex, kind, program)?;
            replaced = true;
        }
    }
    Ok(replaced)
}

fn merge_former(dir: &Path, name: &str) -> Result<(), BpfError> {
    let pin = former_pin(dir, name);
    match open(&pin)?.zip(open(&map_pin(dir, name))?) {
        Some((former, current)) => former
            .merge_into(&current)
            .map_err(|e| bpffs::path("copy the map", &pin, e)),
        None => Ok(()),
    }
}

pub(super) fn former_pin(dir: &Path, name: &str) -> PathBuf {
    map_pin(dir, &format!("former_{name}"))
}

fn successor_pin(dir: &Path, name: &str) -> PathBuf {
    map_pin(dir, &format!("next_{name}"))
}

fn open(pin: &Path) -> Result<Option<UntypedMap>, BpfError> {
    UntypedMap::open(pin).map_err(|e| object::syscall("open pinned maps", e, pin))
}

/// The shapes of those `wanted` maps that are pinned. Fails if one cannot be copied.
fn pinned_shapes(dir: &Path, wanted: &Shapes) -> Result<Shapes, BpfError> {
    let mut found = Shapes::new();
    for (name, wanted) in wanted {
        let path = map_pin(dir, name);
        let Some(UntypedMap { shape, .. }) = open(&path)? else {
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

fn sizes_of(found: &Shapes) -> Sizes {
    let (of, own) = (
        |name: &str, own| found.get(name).map_or(own, |s| s.entries),
        Sizes::default(),
    );
    Sizes {
        flows: of("affinity", own.flows),
        services: of("services", own.services),
        backends: of("backends", own.backends),
        lut: of("lut", own.lut),
        targets: of("targets", own.targets),
        options: of("options", own.options),
    }
}

fn resize(shapes: &mut Shapes, sizes: Sizes) {
    for (name, shape) in shapes {
        shape.entries = match name.as_str() {
            "affinity" | "reverse" => sizes.flows,
            "forward" | "sticky" | "probation" => sizes.flows / FLOWS_PER_EXTRA,
            "services" => sizes.services,
            "backends" | "port_loads" => sizes.backends,
            "lut" => sizes.lut,
            "targets" => sizes.targets,
            "options" => sizes.options,
            _ => shape.entries,
        };
    }
}

/// The value of map `config`, which may be longer than this build's. Passes it to `change`, and writes it if that did.
fn edit_config(dir: &Path, change: impl FnOnce(&mut [[u8; 4]])) -> Result<(), BpfError> {
    let pin = map_pin(dir, "config");
    let map = open(&pin)?;
    let Some(entries) = map.as_ref().and_then(UntypedMap::entries) else {
        return Ok(());
    };
    let edit = || -> io::Result<()> {
        let mut before = Vec::new();
        entries.read(|_, value| before = value.to_vec())?;
        let mut after = before.clone();
        change(after.as_chunks_mut().0);
        if after == before {
            Ok(())
        } else {
            entries.write_one(&[0; 4], &after, 0)
        }
    };
    edit().map_err(|e| bpffs::path("access", &pin, e))
}

/// Position of `NodeCfg::object` in words.
const OBJECT: usize = offset_of!(NodeCfg, object) / 4;

/// The hash of the build that was installed last. Fails if it has another ABI.
fn running_object(dir: &Path) -> Result<[u32; 2], BpfError> {
    let mut read = [0; 3];
    edit_config(dir, |words| {
        let at = [offset_of!(NodeCfg, abi) / 4, OBJECT, OBJECT + 1];
        read = at.map(|at| words.get(at).map_or(0, |word| u32::from_ne_bytes(*word)));
    })?;
    match read {
        [0 | ABI, object @ ..] => Ok(object),
        [found, ..] => Err(BpfError::Abi {
            path: dir.to_owned(),
            found,
            wanted: ABI,
        }),
    }
}

fn record_object(dir: &Path, hash: [u32; 2]) -> Result<(), BpfError> {
    edit_config(dir, |words| {
        for (word, half) in words.iter_mut().skip(OBJECT).zip(hash) {
            *word = half.to_ne_bytes();
        }
    })
}

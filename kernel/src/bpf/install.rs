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
    BpfError, Lut, bpffs,
    hooks::{self, Hook, HookState},
    map_copy::UntypedMap,
    object::{self, Build, Shapes, map_pin},
    sys,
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
    bridging: Option<aya::Ebpf>,
    /// `None` if the right programs run already.
    lasting: Option<aya::Ebpf>,
}

impl Installation {
    /// The slow part, which changes nothing that runs. `choose` gets the sizes of the pinned maps, or else the build's
    /// own. Fails if the maps have another ABI, or if the kernel refuses a map or a program.
    pub(super) fn prepare(dir: &Path, build: Build<'_>, choose: impl FnOnce(Sizes) -> Sizes) -> Result<Self, BpfError> {
        bpffs::ensure(dir)?;
        let mut wanted = build.shapes()?;
        let found = pinned_shapes(dir, &wanted)?;
        let running = running_object(dir)?;
        let sizes = choose(sizes_of(&found));
        resize(&mut wanted, sizes);
        let changed = found.iter().filter(|(name, shape)| wanted.get(*name) != Some(shape));
        let mut work = Installation {
            dir: dir.to_owned(),
            hash: build.hash,
            sizes,
            adopted_maps: found == wanted,
            changed: changed.map(|(name, _)| name.clone()).collect(),
            wanted,
            bridging: None,
            lasting: None,
        };
        if !work.adopted_maps || running != build.hash || !object::all_pinned(dir) {
            work.unpin_successors()?;
            if let Err(e) = work.load_both(build) {
                work.unpin_successors()?;
                return Err(e);
            }
        }
        Ok(work)
    }

    /// Exchanges maps and programs. Nothing may have replaced a map since [`Installation::prepare`].
    pub(super) fn finish(mut self) -> Result<Installed, BpfError> {
        let mut replaced_programs = false;
        if let Some(lasting) = self.lasting.take() {
            let dir = &self.dir;
            record_object(dir, UNFINISHED)?;
            self.changed.iter().try_for_each(|name| self.succeed(name))?;
            if let Some(bridging) = self.bridging.take() {
                switch(dir, bridging)?;
                FLOW_MAPS.iter().try_for_each(|name| merge_former(dir, name))?;
            }
            replaced_programs = switch(dir, lasting)?;
            for pin in bpffs::names(dir)? {
                if pin
                    .strip_prefix("map_")
                    .is_some_and(|name| !self.wanted.contains_key(name))
                {
                    bpffs::unpin(&dir.join(pin))?;
                }
            }
            record_object(dir, self.hash)?;
        }
        Ok(Installed {
            programs: object::pinned(&self.dir)?,
            sizes: self.sizes,
            adopted_maps: self.adopted_maps,
            replaced_programs,
        })
    }

    /// Programs hold on to their maps, so the lasting ones must not know the former maps.
    fn load_both(&mut self, build: Build<'_>) -> Result<(), BpfError> {
        let mut formers = BTreeMap::new();
        for name in FLOW_MAPS {
            // A former map that is already there stems from an unfinished installation.
            let pin = if self.is_changed(name) {
                merge_former(&self.dir, name)?;
                map_pin(&self.dir, name)
            } else {
                former_pin(&self.dir, name)
            };
            formers.extend(open(&pin)?.map(|map| (name, (pin, map.shape.value))));
        }
        if !formers.is_empty() {
            self.bridging = Some(self.load(build, &formers)?);
        }
        self.lasting = Some(self.load(build, &BTreeMap::new())?);
        Ok(())
    }

    /// `formers` has a pin and the bytes of a value.
    fn load(&self, build: Build<'_>, formers: &BTreeMap<&str, (PathBuf, u32)>) -> Result<aya::Ebpf, BpfError> {
        let pin = |name: &str| match self.is_changed(name) {
            true => successor_pin(&self.dir, name),
            false => map_pin(&self.dir, name),
        };
        let current = self.wanted.keys().map(|name| (name.clone(), pin(name)));
        let former = formers
            .iter()
            .map(|(name, (pin, _))| (format!("former_{name}"), pin.clone()));
        let settings = LoadSettings {
            flows: self.sizes.flows,
            former_value: FLOW_MAPS.map(|name| formers.get(name).map_or(0, |(_, bytes)| *bytes)),
        };
        build.load(&self.dir, &self.wanted, &current.chain(former).collect(), &settings)
    }

    /// Puts a map's successor in its place.
    fn succeed(&self, name: &str) -> Result<(), BpfError> {
        let (pin, next) = (map_pin(&self.dir, name), successor_pin(&self.dir, name));
        if let Some((old, new)) = open(&pin)?.zip(open(&next)?) {
            if FLOW_MAPS.contains(&name) {
                let former = former_pin(&self.dir, name);
                bpffs::unpin(&former)?;
                sys::pin(old.fd.as_fd(), &former).map_err(|e| bpffs::path("pin a map at", &former, e))?;
            } else if name == "lut" && [old.shape.value, new.shape.value] == [4; 2] {
                Lut::new(old.fd, old.shape.entries).copy_to(&mut Lut::new(new.fd, new.shape.entries))?;
            } else {
                old.copy_to(&new).map_err(|e| bpffs::path("copy the map", &pin, e))?;
            }
        }
        fs::rename(&next, &pin).map_err(|e| bpffs::path("rename", &next, e))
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
        routes: of("routes", own.routes),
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
            "routes" => sizes.routes,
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

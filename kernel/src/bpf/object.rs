//! The embedded BPF object: the shapes of its maps, and the loading of its programs.
//!
//! The object is compiled ahead of time and committed. A map's *shape* is its type, key and value size, and
//! capacity. `install` compares the shapes with those of the pinned maps to decide what it must replace.
//! The loaders of netd's other objects share the helpers for errors and retries.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    os::fd::AsFd as _,
    panic,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use aya::{
    EbpfLoader,
    programs::{ProgramError, SchedClassifier},
};
use aya_obj::Object;
use ebpf_abi::migration::LoadSettings;
use netd_util::IgnorePoison;

use super::{BpfError, bpffs, clock, heap_burst::HeapBurst, hooks::Hook, sys};

/// The programs as committed (`cargo xtask ebpf`).
pub(super) static THIS_BUILD: Build<'static> = Build {
    elf: aya::include_bytes_aligned!("../../../ebpf/datapath.bpf.o"),
    hash: HASH,
};

/// First eight bytes of the object's SHA-256, as stored in `NodeCfg`.
pub(super) const HASH: [u32; 2] = parse_hash(env!("NETD_DATAPATH_OBJECT").as_bytes());

/// Parses the first 16 lower-case hex digits of `hex`.
const fn parse_hash(hex: &[u8]) -> [u32; 2] {
    let mut words = [0u32; 2];
    let mut i = 0;
    while i < 16 {
        let c = hex[i];
        let digit = if c.is_ascii_digit() { c - b'0' } else { c - b'a' + 10 };
        words[i / 8] = words[i / 8] << 4 | digit as u32;
        i += 1;
    }
    words
}

pub(super) fn map_pin(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("map_{name}"))
}

pub(super) fn program_pin(dir: &Path, hook: Hook) -> PathBuf {
    dir.join(format!("prog_{}", hook.program()))
}

/// The maps that are pinned, by name.
pub(super) type Shapes = BTreeMap<String, sys::Shape>;

/// An object with the first eight bytes of its SHA-256.
#[derive(Clone, Copy)]
pub(super) struct Build<'a> {
    pub(super) elf: &'a [u8],
    pub(super) hash: [u32; 2],
}

impl Build<'_> {
    /// Returns the shapes of the object's maps that get a pin.
    pub(super) fn shapes(self) -> Result<Shapes, BpfError> {
        let object = Object::parse(self.elf).map_err(object_error)?;
        let pinned = object.maps.iter().filter(|(name, _)| !is_transient(name));
        let shape = |map: &aya_obj::Map| sys::Shape {
            kind: map.map_type(),
            key: map.key_size(),
            value: map.value_size(),
            entries: map.max_entries(),
        };
        Ok(pinned.map(|(name, map)| (name.clone(), shape(map))).collect())
    }

    /// Loads the programs with the maps at `pins`. Creates and pins the missing ones, in the sizes of `shapes`.
    pub(super) fn load(
        self,
        dir: &Path,
        shapes: &Shapes,
        pins: &BTreeMap<String, PathBuf>,
        settings: &LoadSettings,
    ) -> Result<aya::Ebpf, BpfError> {
        let _burst = HeapBurst::begin();
        let mut loader = EbpfLoader::new();
        for (name, pin) in pins {
            loader.map_pin_path(name, pin);
        }
        for (name, shape) in shapes {
            loader.map_max_entries(name, shape.entries);
        }
        let words = [&[settings.flows][..], &settings.former_value].concat();
        loader.override_global("LOAD_SETTINGS", words.as_slice(), true);

        let object = clock::adapt_to_kernel(self.elf).map_err(object_error)?;
        let mut bpf = create_maps(loader, &object, dir)?;
        load_in_parallel(&mut bpf)?;
        Ok(bpf)
    }
}

/// Loads the programs of all hooks. The verifier takes most of a node's start, so each CPU gets a share of them.
fn load_in_parallel(bpf: &mut aya::Ebpf) -> Result<(), BpfError> {
    let mut programs = BTreeMap::from_iter(bpf.programs_mut());
    let mut waiting = Vec::new();
    for hook in Hook::ALL {
        let program = programs.remove(hook.program()).ok_or_else(|| no_program(hook))?;
        waiting.push((hook, <&mut SchedClassifier>::try_from(program).map_err(object_error)?));
    }

    let waiting = Mutex::new(waiting.into_iter());
    let take_next = || waiting.lock().ignore_poison().next();
    let load_remaining = || {
        while let Some((hook, program)) = take_next() {
            retry_interrupted_load(|| program.load()).map_err(|e| BpfError::Program {
                program: hook.program(),
                reason: log_tail(&format_with_causes(&e)),
            })?;
        }
        Ok(())
    };

    let cpus = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        // If a thread cannot start, the others do its share.
        let helpers =
            (1..cpus.min(Hook::ALL.len())).flat_map(|_| thread::Builder::new().spawn_scoped(scope, load_remaining));
        let helpers = Vec::from_iter(helpers);
        let own_result = load_remaining();
        helpers
            .into_iter()
            .try_for_each(|helper| helper.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
            .and(own_result)
    })
}

/// Whether a map holds no state, so that each load has its own.
fn is_transient(name: &str) -> bool {
    matches!(name, "scratch" | "group_job" | "padded_values")
        || name.starts_with(".rodata")
        || name.starts_with("former_")
}

pub(super) fn pin_programs(dir: &Path, bpf: &mut aya::Ebpf) -> Result<(), BpfError> {
    for hook in Hook::ALL {
        let pin = program_pin(dir, hook);
        bpffs::unpin(&pin)?;
        let fd = classifier_mut(bpf, hook)?.fd().map_err(object_error)?;
        sys::pin(fd.as_fd(), &pin).map_err(|e| bpffs::path_error("pin a program at", &pin, e))?;
    }
    Ok(())
}

pub(super) fn no_program(hook: Hook) -> BpfError {
    BpfError::Object(format!("it has no program {}", hook.program()))
}

/// Retries a load on EAGAIN. The verifier aborts whenever its thread has a signal pending (`do_check` in
/// kernel/bpf/verifier.c).
pub(super) fn retry_interrupted_load(mut load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), ProgramError> {
    for _ in 0..sys::LOAD_RETRIES {
        match load() {
            Err(ProgramError::LoadError { io_error, .. }) if io_error.raw_os_error() == Some(libc::EAGAIN) => {}
            done => return done,
        }
    }
    load()
}

fn classifier_mut(bpf: &mut aya::Ebpf, hook: Hook) -> Result<&mut SchedClassifier, BpfError> {
    let program = bpf.program_mut(hook.program()).ok_or_else(|| no_program(hook))?;
    program.try_into().map_err(object_error)
}

/// Opens the pinned programs.
pub(super) fn open_pinned_programs(dir: &Path) -> Result<BTreeMap<Hook, SchedClassifier>, BpfError> {
    Hook::ALL
        .into_iter()
        .map(|hook| {
            let pin = program_pin(dir, hook);
            let program = SchedClassifier::from_pin(&pin).map_err(|e| {
                bpffs::path_error("open the program at", &pin, io::Error::other(format_with_causes(&e)))
            })?;
            Ok((hook, program))
        })
        .collect()
}

pub(super) fn all_pinned(dir: &Path) -> bool {
    Hook::ALL
        .into_iter()
        .all(|hook| sys::open_pin(&program_pin(dir, hook)).is_ok())
}

/// Creates or opens the maps of an object, and links its programs to them.
pub(super) fn create_maps(mut loader: EbpfLoader<'_>, object: &[u8], dir: &Path) -> Result<aya::Ebpf, BpfError> {
    loader.load(object).map_err(|e| load_error(&e, dir))
}

/// Converts aya's error. If a cause shows that bpf(2) is missing or forbidden, reports that cause.
fn load_error(e: &aya::EbpfError, dir: &Path) -> BpfError {
    let mut source: Option<&(dyn std::error::Error + 'static)> = Some(e);
    while let Some(cause) = source {
        match cause.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error) {
            Some(code @ (libc::ENOSYS | libc::EPERM | libc::EACCES)) => {
                return syscall_error("create BPF maps", io::Error::from_raw_os_error(code), dir);
            }
            _ => source = cause.source(),
        }
    }
    BpfError::Object(format_with_causes(e))
}

/// Converts an error of bpf(2) itself, with a hint if the call is missing or forbidden.
pub(super) fn syscall_error(what: &'static str, source: io::Error, path: &Path) -> BpfError {
    match source.raw_os_error() {
        Some(libc::ENOSYS) => BpfError::Missing {
            feature: "bpf(2)",
            config: "CONFIG_BPF_SYSCALL=y",
            source,
        },
        Some(libc::EPERM | libc::EACCES) => BpfError::Denied { what, source },
        _ => bpffs::path_error(what, path, source),
    }
}

pub(super) fn object_error(e: impl Display) -> BpfError {
    BpfError::Object(e.to_string())
}

/// Formats an error with its causes.
fn format_with_causes(e: &(dyn std::error::Error + 'static)) -> String {
    let mut text = e.to_string();
    let mut source = e.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Returns the end of the verifier's log, which says what it objects to.
pub(super) fn log_tail(log: &str) -> String {
    const MAX_CHARS: usize = 2000;
    let from = log.char_indices().rev().nth(MAX_CHARS).map_or(0, |(i, _)| i);
    log.get(from..).unwrap_or(log).to_owned()
}

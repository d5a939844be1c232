//! The embedded BPF object: the shapes of its maps, and the loading of its programs.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
};

use aya::{
    EbpfLoader,
    programs::{ProgramError, SchedClassifier},
};
use aya_obj::Object;
use ebpf_abi::migration::LoadSettings;

use super::{BpfError, bpffs, clock, hooks::Hook, sys};

/// The programs as committed (`cargo xtask ebpf`).
pub(super) static THIS_BUILD: Build<'static> = Build {
    elf: aya::include_bytes_aligned!("../../../ebpf/datapath.bpf.o"),
    hash: HASH,
};

/// First eight bytes of the object's SHA-256, as stored in `NodeCfg`.
pub(super) const HASH: [u32; 2] = hash(env!("NETD_DATAPATH_OBJECT").as_bytes());

const fn hash(hex: &[u8]) -> [u32; 2] {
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
    pub(super) fn shapes(self) -> Result<Shapes, BpfError> {
        let object = Object::parse(self.elf).map_err(text)?;
        let pinned = object.maps.iter().filter(|(name, _)| !is_transient(name));
        let shape = |m: &aya_obj::Map| sys::Shape {
            kind: m.map_type(),
            key: m.key_size(),
            value: m.value_size(),
            entries: m.max_entries(),
        };
        Ok(pinned.map(|(name, m)| (name.clone(), shape(m))).collect())
    }

    /// Loads the programs with the maps at `pins`. Creates and pins the missing ones, in the sizes of `shapes`.
    pub(super) fn load(
        self,
        dir: &Path,
        shapes: &Shapes,
        pins: &BTreeMap<String, PathBuf>,
        settings: &LoadSettings,
    ) -> Result<aya::Ebpf, BpfError> {
        let mut loader = EbpfLoader::new();
        for (name, pin) in pins {
            loader.map_pin_path(name, pin);
        }
        for (name, shape) in shapes {
            loader.map_max_entries(name, shape.entries);
        }
        let words = [&[settings.flows][..], &settings.former_value].concat();
        loader.override_global("LOAD_SETTINGS", words.as_slice(), true);
        let object = clock::adapt(self.elf).map_err(text)?;
        let mut bpf = create_maps(loader, &object, dir)?;
        for hook in Hook::ALL {
            let program = program(&mut bpf, hook)?;
            undisturbed(|| program.load()).map_err(|e| BpfError::Program {
                program: hook.program(),
                reason: tail(&chain(&e)),
            })?;
        }
        Ok(bpf)
    }
}

/// Whether a map holds no state, so that each load has its own.
fn is_transient(name: &str) -> bool {
    matches!(name, "scratch" | "padded_values") || name.starts_with(".rodata") || name.starts_with("former_")
}

pub(super) fn pin_programs(dir: &Path, bpf: &mut aya::Ebpf) -> Result<(), BpfError> {
    for hook in Hook::ALL {
        let pin = program_pin(dir, hook);
        bpffs::unpin(&pin)?;
        let fd = program(bpf, hook)?.fd().map_err(text)?;
        sys::pin(fd.as_fd(), &pin).map_err(|e| bpffs::path("pin a program at", &pin, e))?;
    }
    Ok(())
}

pub(super) fn no_program(hook: Hook) -> BpfError {
    BpfError::Object(format!("it has no program {}", hook.program()))
}

/// Retries a load on EAGAIN. The verifier aborts whenever its thread has a signal pending (`do_check` in
/// kernel/bpf/verifier.c).
pub(super) fn undisturbed(mut load: impl FnMut() -> Result<(), ProgramError>) -> Result<(), ProgramError> {
    for _ in 0..100 {
        match load() {
            Err(ProgramError::LoadError { io_error, .. }) if io_error.raw_os_error() == Some(libc::EAGAIN) => {}
            done => return done,
        }
    }
    load()
}

fn program(bpf: &mut aya::Ebpf, hook: Hook) -> Result<&mut SchedClassifier, BpfError> {
    let program = bpf.program_mut(hook.program()).ok_or_else(|| no_program(hook))?;
    program.try_into().map_err(text)
}

/// Opens the pinned programs.
pub(super) fn pinned(dir: &Path) -> Result<BTreeMap<Hook, SchedClassifier>, BpfError> {
    Hook::ALL
        .into_iter()
        .map(|hook| {
            let pin = program_pin(dir, hook);
            let program = SchedClassifier::from_pin(&pin)
                .map_err(|e| bpffs::path("open the program at", &pin, io::Error::other(chain(&e))))?;
            Ok((hook, program))
        })
        .collect()
}

pub(super) fn all_pinned(dir: &Path) -> bool {
    Hook::ALL
        .into_iter()
        .all(|hook| sys::get(&program_pin(dir, hook)).is_ok())
}

/// Creates or opens the maps of an object, and links its programs to them.
pub(super) fn create_maps(mut loader: EbpfLoader<'_>, object: &[u8], dir: &Path) -> Result<aya::Ebpf, BpfError> {
    let loaded = loader.load(object);
    // The loader holds the kernel's BTF, some 20 MiB, which glibc would keep.
    drop(loader);
    crate::heap::trim();
    loaded.map_err(|e| loading(&e, dir))
}

fn loading(e: &aya::EbpfError, dir: &Path) -> BpfError {
    let mut source: Option<&(dyn std::error::Error + 'static)> = Some(e);
    while let Some(s) = source {
        match s.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error) {
            Some(code @ (libc::ENOSYS | libc::EPERM | libc::EACCES)) => {
                return syscall("create BPF maps", io::Error::from_raw_os_error(code), dir);
            }
            _ => source = s.source(),
        }
    }
    BpfError::Object(chain(e))
}

/// An error of bpf(2) itself.
pub(super) fn syscall(what: &'static str, source: io::Error, path: &Path) -> BpfError {
    match source.raw_os_error() {
        Some(libc::ENOSYS) => BpfError::Missing {
            feature: "bpf(2)",
            config: "CONFIG_BPF_SYSCALL=y",
            source,
        },
        Some(libc::EPERM | libc::EACCES) => BpfError::Denied { what, source },
        _ => bpffs::path(what, path, source),
    }
}

pub(super) fn text(e: impl Display) -> BpfError {
    BpfError::Object(e.to_string())
}

/// Formats an error with its causes.
fn chain(e: &(dyn std::error::Error + 'static)) -> String {
    let mut text = e.to_string();
    let mut source = e.source();
    while let Some(s) = source {
        text = format!("{text}: {s}");
        source = s.source();
    }
    text
}

/// The end of the verifier's log says what it objects to.
pub(super) fn tail(log: &str) -> String {
    const KEEP: usize = 2000;
    let from = log.char_indices().rev().nth(KEEP).map_or(0, |(i, _)| i);
    log.get(from..).unwrap_or(log).to_owned()
}

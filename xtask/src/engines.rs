//! Unpacks Docker from Debian's packages into the lab's cache. Installing them would start a daemon on this machine.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use lab::Engine;

use crate::packages::{self, Apt};
use crate::process::output;

const PACKAGES: &[&str] = &["docker.io", "containerd", "runc", "busybox-static"];
/// For a machine whose own libraries are missing or too old.
const LIBRARIES: &[&str] = &["libc6", "libseccomp2", "libsystemd0"];
const PROGRAMS: &[&str] = &[
    "busybox",
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "docker",
    "docker-init",
    "docker-proxy",
    "dockerd",
    "runc",
];

/// An engine's suite, and its additions to [`PACKAGES`] and [`PROGRAMS`].
struct Source {
    suite: &'static str,
    packages: &'static [&'static str],
    programs: &'static [&'static str],
}

fn source(engine: Engine) -> Source {
    match engine {
        Engine::V20 => Source {
            suite: "bookworm",
            packages: &["tini", "docker-registry", "libdevmapper1.02.1"],
            programs: &["containerd-shim", "docker-registry"],
        },
        Engine::V28 => Source {
            suite: "sid",
            packages: &["tini-static", "docker-cli", "docker-compose"],
            programs: &["docker-compose"],
        },
    }
}

/// Fetches the engines that the cache lacks.
pub fn ensure(engines: &[Engine]) -> anyhow::Result<()> {
    for &engine in engines {
        let folder = engine.folder();
        fs::create_dir_all(&folder).with_context(|| format!("making {}; try: as root", folder.display()))?;
        // Another checkout may be fetching the same engine.
        let lock = File::open(&folder)?;
        lock.lock()?;
        if engine.programs().is_err() {
            eprintln!("unpacking Docker {} into {}", engine.name(), folder.display());
            fetch(&source(engine), &folder).with_context(|| format!("fetching Docker {}", engine.name()))?;
        }
    }
    Ok(())
}

fn fetch(source: &Source, folder: &Path) -> anyhow::Result<()> {
    let (scratch, root) = (folder.join("scratch"), folder.join("root"));
    for unfinished in [&scratch, &root] {
        let _ = fs::remove_dir_all(unfinished);
    }
    let links = scratch.join("bin");
    fs::create_dir_all(&links)?;
    Apt::of(source.suite, &scratch)?.unpack(&[PACKAGES, LIBRARIES, source.packages].concat(), &root)?;
    for name in PROGRAMS.iter().chain(source.programs) {
        let places = ["usr/sbin", "usr/bin", "bin"].map(|place| root.join(place).join(name));
        let program = places.iter().find(|file| file.is_file());
        let program = program.with_context(|| format!("the packages of {} have no {name}", source.suite))?;
        if lacks_libraries(program)? {
            use_unpacked_libraries(program, &root)?;
        }
        std::os::unix::fs::symlink(program, links.join(name))?;
    }
    // `bin` marks the engine as complete.
    fs::rename(links, folder.join("bin"))?;
    Ok(fs::remove_dir_all(scratch)?)
}

fn lacks_libraries(program: &Path) -> anyhow::Result<bool> {
    let ldd = Command::new("ldd").arg(program).output().context("running ldd")?;
    Ok(String::from_utf8_lossy(&[ldd.stdout, ldd.stderr].concat()).contains("not found"))
}

/// Patches the file, since a wrapper script would not survive runc's execution of `/proc/self/exe`.
fn use_unpacked_libraries(program: &Path, root: &Path) -> anyhow::Result<()> {
    packages::ensure(packages::PATCHELF)?;
    let patchelf = |arguments: &[&str]| output(Command::new("patchelf").args(arguments).arg(program));
    let folders =
        ["usr/lib", "lib"].map(|lib| format!("{}/{lib}/{}-linux-gnu", root.display(), std::env::consts::ARCH));
    let interpreter = patchelf(&["--print-interpreter"])?;
    let name = interpreter.trim().rsplit('/').next().unwrap_or_default();
    let mut candidates = folders.iter().map(|folder| format!("{folder}/{name}"));
    let own = candidates.find(|file| Path::new(file).is_file());
    patchelf(&[
        "--set-interpreter",
        &own.with_context(|| format!("libc6 has no {name}"))?,
    ])?;
    patchelf(&["--force-rpath", "--set-rpath", &folders.join(":")])?;
    output(Command::new(program).arg("--version")).map(drop)
}

//! Unpacks Docker and Podman from Debian's packages into the lab's cache. Installing them would start a daemon on this machine.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use lab::{Engine, Podman};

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

const PODMAN_PACKAGES: &[&str] = &["podman", "conmon", "runc", "libgpg-error0", "libpcre2-8-0"];
const PODMAN_PROGRAMS: &[&str] = &["podman", "conmon", "runc"];

struct Source {
    suite: &'static str,
    packages: Vec<&'static str>,
    /// Those of `packages` that come from Debian experimental while it has them.
    experimental: &'static [&'static str],
    programs: Vec<&'static str>,
}

fn source(engine: Engine) -> Source {
    match engine {
        Engine::V20 => Source {
            suite: "bookworm",
            packages: [PACKAGES, &["tini", "docker-registry", "libdevmapper1.02.1"]].concat(),
            experimental: &[],
            programs: [PROGRAMS, &["containerd-shim", "docker-registry"]].concat(),
        },
        Engine::V28 => Source {
            suite: "sid",
            packages: [PACKAGES, &["tini-static", "docker-cli", "docker-compose"]].concat(),
            experimental: &[],
            programs: [PROGRAMS, &["docker-compose"]].concat(),
        },
    }
}

fn podman_source(podman: Podman) -> Source {
    match podman {
        Podman::V4 => Source {
            suite: "bookworm",
            packages: [
                PODMAN_PACKAGES,
                &["containernetworking-plugins", "libdevmapper1.02.1"],
                &["libgpgme11", "libassuan0", "libsubid4", "libglib2.0-0"],
            ]
            .concat(),
            experimental: &[],
            programs: PODMAN_PROGRAMS.to_vec(),
        },
        Podman::V5 => Source {
            suite: "trixie",
            packages: [
                PODMAN_PACKAGES,
                &["netavark", "libsqlite3-0", "libatomic1"],
                &["libgpgme11t64", "libassuan9", "libsubid5", "libglib2.0-0t64"],
            ]
            .concat(),
            experimental: &[],
            programs: [PODMAN_PROGRAMS, &["netavark"]].concat(),
        },
    }
}

/// Fetches the engines that the cache lacks.
pub fn ensure(engines: &[Engine]) -> anyhow::Result<()> {
    engines
        .iter()
        .try_for_each(|&engine| ensure_unpacked(&source(engine), &engine.folder()))
}

pub fn ensure_podman(releases: &[Podman]) -> anyhow::Result<()> {
    releases
        .iter()
        .try_for_each(|&podman| ensure_unpacked(&podman_source(podman), &podman.folder()))
}

pub(crate) fn ensure_newest_podman(folder: &Path) -> anyhow::Result<()> {
    let source = Source {
        suite: "sid",
        packages: [
            PODMAN_PACKAGES,
            &["netavark", "libsqlite3-0", "libatomic1"],
            &["libgpgme45", "libassuan9", "libsubid6", "libglib2.0-0t64"],
        ]
        .concat(),
        experimental: &["podman", "netavark"],
        programs: [PODMAN_PROGRAMS, &["netavark"]].concat(),
    };
    ensure_unpacked(&source, folder)
}

fn ensure_unpacked(source: &Source, folder: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("making {}; try: as root", folder.display()))?;
    // Another checkout may be fetching the same engine.
    let lock = File::open(folder)?;
    lock.lock()?;
    if folder.join("bin").is_dir() {
        return Ok(());
    }
    eprintln!("unpacking {}", folder.display());
    fetch(source, folder).with_context(|| format!("fetching the packages for {}", folder.display()))
}

fn fetch(source: &Source, folder: &Path) -> anyhow::Result<()> {
    let (scratch, root) = (folder.join("scratch"), folder.join("root"));
    for unfinished in [&scratch, &root] {
        let _ = fs::remove_dir_all(unfinished);
    }
    let links = scratch.join("bin");
    fs::create_dir_all(&links)?;
    // Without the suite, apt would ask for a newer version that this machine has installed.
    let names = source.packages.iter().chain(LIBRARIES);
    let names = Vec::from_iter(names.map(|name| format!("{name}/{}", source.suite)));
    Apt::of(source.suite, &scratch)?.unpack(&Vec::from_iter(names.iter().map(String::as_str)), &root)?;
    if !source.experimental.is_empty() {
        let apt = Apt::of("experimental", &scratch)?;
        for name in source.experimental {
            // A release leaves experimental when it enters unstable.
            if let Err(e) = apt.unpack(&[&format!("{name}/experimental")], &root) {
                eprintln!("taking {name} from {}: {e:#}", source.suite);
            }
        }
    }
    for name in &source.programs {
        let places = ["usr/sbin", "usr/bin", "bin", "usr/lib/podman"].map(|place| root.join(place).join(name));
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
pub(crate) fn use_unpacked_libraries(program: &Path, root: &Path) -> anyhow::Result<()> {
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

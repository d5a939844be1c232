//! Fails the build if a committed eBPF object does not match its sources. `ebpf/objects.lock` holds the hashes of
//! both, so building netd needs no BPF toolchain.

use std::{fmt::Write as _, fs, path::Path, process::exit};

use anyhow::{Context as _, ensure};

const LOCK: &str = "ebpf/objects.lock";
const PROGRAMS: [&str; 8] = [
    "datapath",
    "ipvs",
    "multicast",
    "names",
    "nat64",
    "packet",
    "policy",
    "sockets",
];

fn main() {
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    if let Err(error) = verify_lock(&Path::new(&manifest_dir).join("..")) {
        eprintln!("{error:#}\n  try: cargo xtask ebpf");
        exit(1);
    }
}

/// Verifies every hash in the lock, and passes the objects' hashes to the compiler.
fn verify_lock(root: &Path) -> anyhow::Result<()> {
    let watch = |path: &str| println!("cargo:rerun-if-changed={}", root.join(path).display());
    watch(LOCK);
    let lock = fs::read_to_string(root.join(LOCK)).context(LOCK)?;

    let mut listed = Vec::new();
    for line in lock.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [kind @ ("object" | "input"), hash, path] = words[..] else {
            continue;
        };
        watch(path);
        verify_hash(root, path, hash)?;
        listed.push(path.to_owned());
        if kind == "object" {
            let program = path.trim_start_matches("ebpf/").trim_end_matches(".bpf.o");
            println!("cargo:rustc-env=NETD_{}_OBJECT={hash}", program.to_uppercase());
        }
    }

    let programs = PROGRAMS.map(|program| format!("ebpf/prog/{program}/src"));
    for sources in programs.iter().map(String::as_str).chain(["ebpf/abi/src"]) {
        watch(sources);
        reject_unlisted_sources(root, sources, &listed)?;
    }
    Ok(())
}

fn verify_hash(root: &Path, path: &str, wanted: &str) -> anyhow::Result<()> {
    let bytes = fs::read(root.join(path)).with_context(|| format!("eBPF sources changed: {path}"))?;
    ensure!(
        sha256(&bytes) == wanted,
        "eBPF sources changed: {path} is not that of {LOCK}"
    );
    Ok(())
}

/// Fails if a source file is missing from the lock.
fn reject_unlisted_sources(root: &Path, dir: &str, listed: &[String]) -> anyhow::Result<()> {
    for entry in fs::read_dir(root.join(dir)).with_context(|| dir.to_owned())? {
        let entry = entry.with_context(|| dir.to_owned())?;
        let path = format!("{dir}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            reject_unlisted_sources(root, &path, listed)?;
        } else if path.ends_with(".rs") {
            ensure!(listed.contains(&path), "eBPF sources changed: {path} is not in {LOCK}");
        }
    }
    Ok(())
}

fn sha256(bytes: &[u8]) -> String {
    let digest = hmac_sha256::Hash::hash(bytes);
    digest.iter().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

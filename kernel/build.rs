//! Fails the build if a committed eBPF object does not match its sources. Its `netd.bpf.lock` holds the hashes of
//! both, so building netd needs no BPF toolchain.

use std::{fmt::Write as _, fs, path::Path, process::exit};

fn main() {
    let here = std::env::var("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    let root = Path::new(&here).join("..");
    for (folder, variable) in [
        ("ebpf", "NETD_BPF_OBJECT"),
        ("ebpf/ipvs", "NETD_IPVS_OBJECT"),
        ("ebpf/names", "NETD_NAMES_OBJECT"),
    ] {
        match check(&root, folder) {
            Ok(object) => println!("cargo:rustc-env={variable}={object}"),
            Err(what) => {
                eprintln!("{what}\n  try: cargo xtask ebpf");
                exit(1);
            }
        }
    }
}

/// Verifies every hash in a folder's lock and returns the object's.
fn check(root: &Path, folder: &str) -> Result<String, String> {
    for watched in [
        "netd.bpf.lock",
        "netd.bpf.o",
        "prog/src",
        "prog/Cargo.toml",
        "prog/Cargo.lock",
        "abi",
    ] {
        println!("cargo:rerun-if-changed={}", root.join(folder).join(watched).display());
    }
    println!("cargo:rerun-if-changed=build.rs");
    let lock_path = format!("{folder}/netd.bpf.lock");
    let lock = fs::read_to_string(root.join(&lock_path)).map_err(|e| format!("{lock_path}: {e}"))?;
    let mut object = None;
    let mut known = Vec::new();
    for line in lock.lines() {
        let mut words = line.split(' ');
        match (words.next(), words.next(), words.next()) {
            (Some("object"), Some(hash), None) => {
                compare(root, &format!("{folder}/netd.bpf.o"), hash)?;
                object = Some(hash.to_owned());
            }
            (Some("input"), Some(hash), Some(path)) => {
                compare(root, path, hash)?;
                known.push(path.to_owned());
            }
            _ => {}
        }
    }
    for dir in ["prog/src", "abi/src"] {
        unknown(root, &format!("{folder}/{dir}"), &known)?;
    }
    object.ok_or_else(|| format!("{lock_path} names no object"))
}

fn compare(root: &Path, path: &str, wanted: &str) -> Result<(), String> {
    let bytes = fs::read(root.join(path)).map_err(|e| format!("eBPF sources changed: {path}: {e}"))?;
    if sha256(&bytes) == wanted {
        Ok(())
    } else {
        Err(format!("eBPF sources changed: {path} is not that of netd.bpf.lock"))
    }
}

/// Fails if a source file is missing from the lock.
fn unknown(root: &Path, dir: &str, known: &[String]) -> Result<(), String> {
    for entry in fs::read_dir(root.join(dir)).map_err(|e| format!("{dir}: {e}"))? {
        let entry = entry.map_err(|e| format!("{dir}: {e}"))?;
        let path = format!("{dir}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            unknown(root, &path, known)?;
        } else if path.ends_with(".rs") && !known.contains(&path) {
            return Err(format!("eBPF sources changed: {path} is not in netd.bpf.lock"));
        }
    }
    Ok(())
}

fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().iter().fold(String::new(), |mut s, b| {
        let _ = write!(s, "{b:02x}");
        s
    })
}

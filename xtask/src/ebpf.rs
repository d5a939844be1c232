//! `cargo xtask ebpf`: builds the kernel programs, or checks that the committed objects are what their sources say.
//!
//! The toolchain is Debian's (`rustc-web` has `core` for BPF, `llvm-22` the code generator): no nightly, no bpf-linker.
//! The objects and `ebpf/objects.lock`, the hashes of everything that they were made of, are committed, so that nobody
//! else needs that toolchain; the build script of `kernel` compares the hashes.

mod btf;
mod elf;
mod stack;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, bail, ensure};

/// A binary of the package `ebpf/prog`. Its object is `ebpf/FOLDER.bpf.o`.
struct Program {
    folder: &'static str,
    binary: &'static str,
    has_global_functions: bool,
}

const PROGRAMS: [Program; 6] = [
    Program {
        folder: "datapath",
        binary: "netd-bpf",
        has_global_functions: true,
    },
    Program {
        folder: "ipvs",
        binary: "netd-bpf-ipvs",
        has_global_functions: true,
    },
    Program {
        folder: "names",
        binary: "netd-bpf-names",
        has_global_functions: false,
    },
    Program {
        folder: "nat64",
        binary: "netd-bpf-nat64",
        has_global_functions: false,
    },
    Program {
        folder: "policy",
        binary: "netd-bpf-policy",
        has_global_functions: true,
    },
    Program {
        folder: "sockets",
        binary: "netd-bpf-sockets",
        has_global_functions: false,
    },
];
const LOCK: &str = "ebpf/objects.lock";
const TARGET: &str = "bpfel-unknown-none";
/// Debian packages to install if a tool is missing.
const PACKAGES: [&str; 4] = ["rustc-web", "cargo-web", "libstd-rust-web-dev-bpf", "llvm-22"];
/// The required tools, and the directory with `core` for BPF.
const NEEDED: [&str; 5] = [
    "/usr/bin/rustc",
    "/usr/bin/cargo",
    "/usr/bin/llc-22",
    "/usr/bin/llvm-objcopy-22",
    "/usr/lib/rustlib/bpfel-unknown-none",
];

/// The bytes of each object, by its path in the repository.
type Objects = BTreeMap<String, Vec<u8>>;

/// Builds the objects and their lock. With `check`, only fails if the committed ones are stale.
pub fn run(check: bool) -> anyhow::Result<()> {
    let root = crate::build::root();
    toolchain()?;
    let mut objects = Objects::new();
    for program in &PROGRAMS {
        let bitcode = compile(root, program.binary)?;
        let object = lower(&bitcode, program.has_global_functions)?;
        stack::check(&object).context("older kernels will not take the programs")?;
        objects.insert(format!("ebpf/{}.bpf.o", program.folder), object);
    }
    let lock = lock(root, &objects)?;
    if check {
        return compare(root, &objects, &lock);
    }
    for (path, object) in &objects {
        write_changed(&root.join(path), object)?;
        println!("{path}: {} bytes, {}", object.len(), sha256(object));
    }
    write_changed(&root.join(LOCK), lock.as_bytes())
}

/// Fails unless the committed objects and lock equal these.
fn compare(root: &Path, objects: &Objects, lock: &str) -> anyhow::Result<()> {
    let committed = fs::read_to_string(root.join(LOCK)).with_context(|| format!("reading {LOCK}"))?;
    ensure!(
        inputs(&committed) == inputs(lock),
        "the eBPF sources are not those of {LOCK}\n  try: cargo xtask ebpf"
    );
    if tools(&committed) != tools(lock) {
        println!(
            "{LOCK} is of another toolchain:\n  committed: {}\n  here:      {}\nThe bytes cannot be compared; the programs \
             built here are tried by the tests of `kernel`. The lock wants refreshing: cargo xtask ebpf",
            tools(&committed).join(", "),
            tools(lock).join(", ")
        );
        return Ok(());
    }
    for (path, object) in objects {
        let there = fs::read(root.join(path)).with_context(|| format!("reading {path}"))?;
        ensure!(
            there == *object,
            "{path} ({}) is not what its sources build ({})\n  try: cargo xtask ebpf",
            sha256(&there),
            sha256(object)
        );
        println!("{path} is what its sources build: {}", sha256(object));
    }
    Ok(())
}

fn missing() -> Vec<&'static str> {
    NEEDED.into_iter().filter(|p| !Path::new(p).exists()).collect()
}

/// Makes sure that the toolchain is there.
fn toolchain() -> anyhow::Result<()> {
    if missing().is_empty() {
        return Ok(());
    }
    if Path::new("/usr/bin/apt-get").exists() {
        println!("installing {}", PACKAGES.join(" "));
        let status = Command::new("apt-get")
            .args([
                "-o",
                "DPkg::Lock::Timeout=300",
                "install",
                "-y",
                "--no-install-recommends",
                "--no-remove",
            ])
            .args(PACKAGES)
            .env("DEBIAN_FRONTEND", "noninteractive")
            .status()
            .context("running apt-get")?;
        ensure!(
            status.success(),
            "apt-get install {} failed\n  try: apt-get update",
            PACKAGES.join(" ")
        );
    }
    let missing = missing();
    ensure!(
        missing.is_empty(),
        "building the eBPF programs needs {}\n  try: install the equivalents of Debian's {} (only whoever changes ebpf/ needs them)",
        missing.join(", "),
        PACKAGES.join(" ")
    );
    Ok(())
}

/// Flags that make source paths equal on every machine. rustc uses the last matching prefix. The directory of
/// downloaded sources is named after their registry.
fn remapped(root: &Path, cargo_home: &Path) -> String {
    let mut flags = format!(
        "--remap-path-prefix={}=/netd --remap-path-prefix={}=/cargo",
        root.display(),
        cargo_home.display()
    );
    let downloads = fs::read_dir(cargo_home.join("registry/src"));
    let mut downloads: Vec<PathBuf> = downloads.into_iter().flatten().flatten().map(|d| d.path()).collect();
    downloads.sort();
    for d in downloads {
        flags.push_str(&format!(" --remap-path-prefix={}=/cargo/src", d.display()));
    }
    flags
}

/// Sources to bitcode. Nothing of the caller's environment gets in: the same sources give the same bytes.
fn compile(root: &Path, binary: &str) -> anyhow::Result<PathBuf> {
    let prog = root.join("ebpf/prog");
    let target = prog.join("target");
    let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("/root"), PathBuf::from);
    let cargo_home = std::env::var_os("CARGO_HOME").map_or_else(|| home.join(".cargo"), PathBuf::from);
    let deps = target.join(TARGET).join("release/deps");
    // Remove old bitcode, because the search below expects one file.
    if let Ok(files) = fs::read_dir(&deps) {
        for f in files
            .flatten()
            .filter(|f| f.path().extension().is_some_and(|e| e == "bc"))
        {
            fs::remove_file(f.path()).with_context(|| format!("removing {}", f.path().display()))?;
        }
        // Cargo takes the binary for fresh as long as its fingerprint is there.
        for f in fs::read_dir(target.join(TARGET).join("release/.fingerprint"))
            .into_iter()
            .flatten()
            .flatten()
        {
            if f.file_name().to_string_lossy().starts_with("netd-bpf-") {
                fs::remove_dir_all(f.path()).with_context(|| format!("removing {}", f.path().display()))?;
            }
        }
    }
    let status = Command::new("/usr/bin/cargo")
        .args([
            "rustc",
            "--quiet",
            "--release",
            "--locked",
            "--bin",
            binary,
            "--target",
            TARGET,
            "--",
            "--emit=llvm-bc",
            "-C",
            "linker=/bin/true",
        ])
        .current_dir(&prog)
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("HOME", &home)
        .env("CARGO_HOME", &cargo_home)
        .env("RUSTC", "/usr/bin/rustc")
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_TARGET_DIR", &target)
        .env("AYA_BPF_TARGET_ARCH", "x86_64")
        .env("RUSTFLAGS", remapped(root, &cargo_home))
        .status()
        .context("running /usr/bin/cargo")?;
    ensure!(status.success(), "the eBPF programs do not compile");
    let found: Vec<PathBuf> = fs::read_dir(&deps)
        .with_context(|| format!("reading {}", deps.display()))?
        .flatten()
        .map(|f| f.path())
        .filter(|p| {
            p.extension().is_some_and(|e| e == "bc")
                && p.file_name()
                    .is_some_and(|n| n.to_string_lossy().starts_with("netd_bpf"))
        })
        .collect();
    match found.as_slice() {
        [one] => Ok(one.clone()),
        _ => bail!("expected one netd_bpf*.bc in {}, found {}", deps.display(), found.len()),
    }
}

/// Bitcode to the object: BPF code, debug sections stripped, BTF names that the kernel takes.
fn lower(bitcode: &Path, global_functions: bool) -> anyhow::Result<Vec<u8>> {
    let object = bitcode.with_extension("o");
    // llc orders some types of the BTF by their addresses, so these must not be random.
    tool("/usr/bin/setarch", |c| {
        c.args(["--addr-no-randomize", "/usr/bin/llc-22"])
            .args(["-march=bpf", "-mcpu=v3", "-O2", "-filetype=obj", "-o"])
            .arg(&object)
            .arg(bitcode)
    })?;
    // `.BTF.ext` is mostly line numbers. But without it, the verifier takes global functions for ordinary ones.
    tool("/usr/bin/llvm-objcopy-22", |c| {
        if !global_functions {
            c.args(["--remove-section=.BTF.ext", "--remove-section=.rel.BTF.ext"]);
        }
        c.arg("--strip-debug").arg(&object)
    })?;
    let mut bytes = fs::read(&object).with_context(|| format!("reading {}", object.display()))?;
    btf::fit(&mut bytes).context("rewriting the BTF")?;
    Ok(bytes)
}

fn tool(path: &str, args: impl FnOnce(&mut Command) -> &mut Command) -> anyhow::Result<()> {
    let status = args(&mut Command::new(path))
        .status()
        .with_context(|| format!("running {path}"))?;
    ensure!(status.success(), "{path} failed");
    Ok(())
}

/// The text of the lock: toolchain, objects, inputs.
fn lock(root: &Path, objects: &Objects) -> anyhow::Result<String> {
    let mut files = BTreeMap::new();
    for program in &PROGRAMS {
        collect(
            root,
            Path::new(&format!("ebpf/prog/{}/src", program.folder)),
            &mut files,
        )?;
    }
    let mut manifests = vec!["ebpf/prog/Cargo.toml".to_owned(), "ebpf/prog/Cargo.lock".to_owned()];
    for package in ["ebpf/abi", "ebpf/prog/multicast", "ebpf/prog/packet"] {
        collect(root, &Path::new(package).join("src"), &mut files)?;
        manifests.push(format!("{package}/Cargo.toml"));
    }
    for file in manifests {
        let bytes = fs::read(root.join(&file)).with_context(|| format!("reading {file}"))?;
        files.insert(PathBuf::from(file), sha256(&bytes));
    }
    let mut text =
        "# Written by `cargo xtask ebpf`: the objects and their sources (SHA-256). Do not edit.\n".to_owned();
    writeln!(text, "tool {}", first_line("/usr/bin/rustc")?)?;
    writeln!(text, "tool {}", version_line("/usr/bin/llc-22")?)?;
    for (path, object) in objects {
        writeln!(text, "object {} {path}", sha256(object))?;
    }
    for (path, hash) in files {
        writeln!(text, "input {hash} {}", path.display())?;
    }
    Ok(text)
}

fn collect(root: &Path, dir: &Path, files: &mut BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
    for entry in fs::read_dir(root.join(dir)).with_context(|| format!("reading {}", dir.display()))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect(root, &path, files)?;
        } else if path.extension().is_some_and(|e| e == "rs") {
            let bytes = fs::read(root.join(&path)).with_context(|| format!("reading {}", path.display()))?;
            files.insert(path, sha256(&bytes));
        }
    }
    Ok(())
}

fn output(tool: &str) -> anyhow::Result<String> {
    let out = Command::new(tool)
        .arg("--version")
        .output()
        .with_context(|| format!("running {tool}"))?;
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

fn first_line(tool: &str) -> anyhow::Result<String> {
    Ok(output(tool)?.lines().next().unwrap_or_default().trim().to_owned())
}

fn version_line(tool: &str) -> anyhow::Result<String> {
    let text = output(tool)?;
    let line = text.lines().find(|l| l.contains("version")).unwrap_or_default();
    Ok(line.trim().to_owned())
}

fn inputs(lock: &str) -> Vec<&str> {
    lock.lines().filter(|l| l.starts_with("input ")).collect()
}

fn tools(lock: &str) -> Vec<&str> {
    lock.lines().filter_map(|l| l.strip_prefix("tool ")).collect()
}

fn write_changed(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|there| there == bytes) {
        return Ok(());
    }
    fs::write(path, bytes).with_context(|| format!("writing {}", path.display()))
}

fn sha256(bytes: &[u8]) -> String {
    let digest = hmac_sha256::Hash::hash(bytes);
    digest.iter().fold(String::new(), |mut s, b| {
        let _ = write!(s, "{b:02x}");
        s
    })
}

//! xtask, the demo and the tests share one build, and xtask waits for few packages.

use std::collections::BTreeSet;
use std::process::Command;

use crate::packages::{self, repository};

/// The packages that cargo compiles for a selection, each with its features.
fn compiled(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--offline", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.replace(" (*)", "")).collect()
}

const XTASK: &[&str] = &["--package=xtask", "--edges=normal,build"];

#[test]
fn xtask_and_the_demo_compile_nothing_that_the_tests_compile_again() {
    let tests = compiled(&["--workspace"]);
    for selection in [XTASK, &["--workspace", "--edges=normal,build"]] {
        let compiled = compiled(selection);
        let twice: Vec<&String> = compiled.difference(&tests).collect();
        assert!(
            twice.is_empty(),
            "the tests turn on more features of {twice:#?}; name them in xtask/Cargo.toml too\n\
             try: cargo tree --workspace --edges features --invert PACKAGE"
        );
    }
}

#[test]
fn xtask_needs_neither_tokio_nor_the_model() {
    let compiled = compiled(XTASK);
    let has = |name: &str| compiled.iter().any(|line| line.starts_with(&format!("{name} v")));
    assert!(has("clap"));
    assert!(!has("tokio") && !has("netd-model"), "{compiled:#?}");
}

#[test]
fn netd_all_installs_every_program_of_the_daemon_and_the_clients() {
    let mut installed = BTreeSet::new();
    let mut programs = BTreeSet::new();
    for package in packages::all() {
        // The eBPF programs are embedded in netd, not installed.
        if package.name.starts_with("netd-bpf") {
            continue;
        }

        for target in package.targets.iter().filter(|target| target.kind == ["bin"]) {
            let source = target.src_path.canonicalize().unwrap();
            if package.name == "netd-all" {
                installed.insert(source);
            } else if package.name.starts_with("netd") || package.name == "netctl" {
                programs.insert(source);
            }
        }
    }

    assert!(!programs.is_empty());
    assert_eq!(installed, programs, "list each program in dist/cargo/Cargo.toml");
}

//! Lists what a release is made of, in the format CycloneDX 1.5.
//!
//! Tools that read only Cargo's files would miss the two libraries that the static programs also contain: the C
//! library and Rust's standard library.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use super::image::DebianPackage;
use crate::arch::Arch;
use crate::build;
use crate::package::VERSION;
use crate::process::output;

/// Returns the bill of the programs in the directory `programs`, and of the image with the packages `in_image`.
pub(super) fn describe(arch: Arch, programs: &Path, in_image: &[DebianPackage]) -> anyhow::Result<Value> {
    let mut crates = linked_crates("Cargo.toml", &arch.rust_target())?;
    crates.extend(linked_crates("ebpf/prog/Cargo.toml", "bpfel-unknown-none")?);

    let mut components = vec![c_library(arch)?, standard_library(&programs.join("netd"))?];
    components.extend(crates.into_values());
    components.push(json!({
        "type": "container",
        "name": "netctl",
        "version": VERSION,
        "components": Vec::from_iter(in_image.iter().map(|package| debian_component(package, arch))),
    }));

    let commit = output(build::git().args(["rev-parse", "HEAD"]))?;
    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": {
                "type": "application",
                "name": "netd",
                "version": VERSION,
                "licenses": [{"expression": env!("CARGO_PKG_LICENSE")}],
                "properties": [{"name": "netd:commit", "value": commit.trim()}],
            },
        },
        "components": components,
    }))
}

/// Returns the foreign crates that a workspace's programs link, by their package URL.
fn linked_crates(manifest: &str, target: &str) -> anyhow::Result<BTreeMap<String, Value>> {
    // A build selects the whole workspace, which decides the features. The tree of each member is printed in full.
    let trees = output(
        build::cargo()
            .args(["tree", "--locked", "--manifest-path", manifest, "--target", target])
            .args(["--workspace", "--edges=normal,no-proc-macro", "--no-dedupe"])
            .args(["--prefix=none", "--format={p}|{l}"]),
    )?;

    let mut trees = Vec::from_iter(trees.split("\n\n"));
    // In the main workspace, this member has exactly the shipped programs, without those of the tests.
    if let Some(shipped) = trees.iter().find(|tree| tree.starts_with("netd-all ")) {
        trees = vec![shipped];
    }
    Ok(trees.into_iter().flat_map(str::lines).filter_map(parse_crate).collect())
}

/// Reads a line such as `serde v1.0.0|MIT OR Apache-2.0`. Returns `None` for our own crates, which also have a path.
fn parse_crate(line: &str) -> Option<(String, Value)> {
    let (package, licence) = line.rsplit_once('|')?;
    let (name, version) = package.split_once(" v")?;
    if version.contains(" (/") {
        return None;
    }

    let purl = format!("pkg:cargo/{name}@{}", percent_encode(version));
    let mut component = json!({"type": "library", "name": name, "version": version, "purl": purl});
    if !licence.is_empty() {
        // Old crates separate alternatives by a slash, which is no SPDX expression.
        let alternatives = Vec::from_iter(licence.split('/').map(str::trim));
        component["licenses"] = json!([{"expression": alternatives.join(" OR ")}]);
    }
    Some((purl, component))
}

fn c_library(arch: Arch) -> anyhow::Result<Value> {
    let name = if arch.is_native() {
        "libc6".to_owned()
    } else {
        format!("libc6-{}-cross", arch.debian())
    };
    let query = ["--show", "--showformat=${Version}\n", &name];
    let versions = output(Command::new("dpkg-query").args(query))?;
    // A machine can have the package for several architectures, always in one version.
    let version = versions.lines().next().unwrap_or_default().to_owned();

    let mut component = debian_component(&DebianPackage { name, version }, arch);
    component["licenses"] = json!([{"expression": "LGPL-2.1-or-later"}]);
    Ok(component)
}

/// Takes the version from the program, because a cross build may use another compiler than `rustc`.
fn standard_library(program: &Path) -> anyhow::Result<Value> {
    let comments = output(Command::new("readelf").arg("--string-dump=.comment").arg(program))?;
    let version = comments
        .split_once("rustc version ")
        .and_then(|(_, rest)| rest.split_whitespace().next())
        .with_context(|| format!("{} does not name its Rust compiler", program.display()))?;
    Ok(json!({
        "type": "library",
        "name": "rust-std",
        "version": version,
        "licenses": [{"expression": "MIT OR Apache-2.0"}],
    }))
}

fn debian_component(package: &DebianPackage, arch: Arch) -> Value {
    let DebianPackage { name, version } = package;
    let purl = format!(
        "pkg:deb/debian/{}@{}?arch={}",
        percent_encode(name),
        percent_encode(version),
        arch.debian()
    );
    json!({"type": "library", "name": name, "version": version, "purl": purl})
}

/// Escapes the one character of names and versions that a package URL must not contain.
fn percent_encode(text: &str) -> String {
    text.replace('+', "%2B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_crate_gets_a_package_url_and_an_spdx_expression() {
        let (purl, component) = parse_crate("toml v1.0.0+spec-1.1.0|Apache-2.0 / MIT").unwrap();
        assert_eq!(purl, "pkg:cargo/toml@1.0.0%2Bspec-1.1.0");
        assert_eq!(component["licenses"][0]["expression"], "Apache-2.0 OR MIT");
        assert_eq!(parse_crate("dns v0.6.0 (/src/netd/dns)|MIT OR Apache-2.0"), None);
    }

    #[test]
    fn the_bill_has_the_crates_of_the_programs_and_not_those_of_the_tests() {
        let crates = linked_crates("Cargo.toml", &Arch::of_this_machine().unwrap().rust_target()).unwrap();
        let has = |name: &str| crates.values().any(|component| component["name"] == name);
        assert!(has("rustls") && has("aya"));
        assert!(!has("proptest") && !has("serde_derive"));
    }
}

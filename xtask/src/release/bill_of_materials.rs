//! Lists what a release is made of, in the format CycloneDX 1.5.
//!
//! Tools that read only Cargo's files would miss the two libraries that the static programs also contain: the C
//! library and Rust's standard library.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::crates::Crate;
use super::image::DebianPackage;
use crate::arch::Arch;
use crate::build;
use crate::package::VERSION;
use crate::process::output;

/// The characters that a package URL escapes in a name or a version.
const PURL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'.')
    .remove(b'-')
    .remove(b'_')
    .remove(b'~')
    .remove(b':');

/// Returns the bill of the programs in the directory `programs`, and of the image with the packages `in_image`.
pub(super) fn describe(
    arch: Arch,
    programs: &Path,
    crates: &[Crate],
    in_image: &[DebianPackage],
) -> anyhow::Result<Value> {
    let mut components = vec![c_library(arch)?, standard_library(&programs.join("netd"))?];
    components.extend(crates.iter().map(crate_component));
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

fn crate_component(found: &Crate) -> Value {
    let Crate { name, version, .. } = found;
    let purl = format!("pkg:cargo/{name}@{}", utf8_percent_encode(version, PURL_ESCAPED));
    let mut component = json!({"type": "library", "name": name, "version": version, "purl": purl});
    if let Some(licence) = &found.licence {
        component["licenses"] = json!([{"expression": licence}]);
    }
    component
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
        utf8_percent_encode(name, PURL_ESCAPED),
        utf8_percent_encode(version, PURL_ESCAPED),
        arch.debian()
    );
    json!({"type": "library", "name": name, "version": version, "purl": purl})
}

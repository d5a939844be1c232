//! `--freeze REV`: writes the folder of a release.

use std::path::Path;

use anyhow::Context;
use serde_json::Value;

use super::{folder_of, interface, read, write};
use crate::{build, old_release, process};

const CURRENT_RELEASE: &str = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));

// Inside a git repository, cargo finds a dependency by its name and version, and ignores its path.
const MODEL_TABLES: &str = r#"[lib]
name = "model"

[dependencies]
current = { package = "netd-model", path = "../../../../../model", version = ">RELEASE" }

[features]
schema = ["current/schema"]
"#;
const CLIENT_TABLES: &str = r#"[dependencies]
current = { package = "netd-client", path = "../../..", version = ">RELEASE" }
"#;

pub(super) fn run(revision: &str) -> anyhow::Result<()> {
    let commit = old_release::commit_of(revision)?;
    let crates = describe(&old_release::unpack(&commit)?)?;
    let version = crates[0]["crate_version"].as_str().unwrap_or_default();
    let (release, _patch) = version.rsplit_once('.').context("rustdoc names no version")?;
    let folder = folder_of(release);
    write(&folder.join("interface.rs"), &interface::program(release, &crates)?)?;
    write(&folder.join("commit"), &format!("{commit}\n"))?;
    // While the workspace has this version, its own packages serve it.
    if release != CURRENT_RELEASE && !folder.join("model").exists() {
        write_package(&folder, "model", version, &MODEL_TABLES.replace("RELEASE", release))?;
        write_package(&folder, "client", version, &CLIENT_TABLES.replace("RELEASE", release))?;
    }
    println!("froze release {release} in {}", folder.display());
    Ok(())
}

/// Returns rustdoc's descriptions of the model and the client.
fn describe(sources: &Path) -> anyhow::Result<[Value; 2]> {
    let target = sources.join("target");
    process::succeed(
        build::cargo()
            .args(["doc", "--quiet", "--locked", "--no-deps", "--all-features"])
            .args(["--package=netd-model", "--package=netd-client", "--target-dir"])
            .arg(&target)
            // rustdoc's JSON is unstable. Only freezing reads it, so a new toolchain cannot break the check.
            .env("RUSTC_BOOTSTRAP", "1")
            .env(
                "RUSTDOCFLAGS",
                "-Zunstable-options --output-format=json --cap-lints=allow",
            )
            .current_dir(sources),
    )?;
    let parse = |file: &str| {
        serde_json::from_str(&read(&target.join("doc").join(file))?).with_context(|| format!("parsing {file}"))
    };
    Ok([parse("model.json")?, parse("netd_client.json")?])
}

/// Writes a package that offers the current one under an older version.
fn write_package(folder: &Path, name: &str, version: &str, tables: &str) -> anyhow::Result<()> {
    let manifest = format!(
        r#"[package]
name = "netd-{name}"
description = "netd-{name} for programs that were written against release {version}"
version = "{version}"
edition = "2024"
license = "MIT OR Apache-2.0"

{tables}
# A workspace cannot have two packages of one name.
[workspace]
"#
    );
    write(&folder.join(name).join("Cargo.toml"), &manifest)?;
    let source =
        format!("//! The current `netd-{name}`, which has the whole interface of {version}.\n\npub use current::*;\n");
    write(&folder.join(name).join("src/lib.rs"), &source)
}

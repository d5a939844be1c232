//! Lists the foreign crates that the programs contain.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::Value;

use crate::arch::Arch;
use crate::build;
use crate::process::output;

/// The package that has exactly the shipped programs, without those of the tests.
const ALL_PROGRAMS: &str = "netd-all";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crate {
    pub(super) name: String,
    pub(super) version: String,
    /// An SPDX expression.
    pub(super) licence: Option<String>,
    /// Where cargo has unpacked its sources.
    pub(super) directory: PathBuf,
}

/// Returns the crates of the programs for `arch` and of the eBPF objects in them, sorted by name.
pub(super) fn list_linked(arch: Arch) -> anyhow::Result<Vec<Crate>> {
    let mut crates = list_of_workspace("Cargo.toml", Some(ALL_PROGRAMS), &arch.rust_target())?;
    crates.extend(list_of_workspace("ebpf/prog/Cargo.toml", None, "bpfel-unknown-none")?);
    Ok(Vec::from_iter(crates))
}

/// Returns the crates that the workspace's `member` links, or with `None` those of all members.
fn list_of_workspace(manifest: &str, member: Option<&str>, target: &str) -> anyhow::Result<BTreeSet<Crate>> {
    // A build selects the whole workspace, which decides the features. The tree of each member is printed in full.
    let trees = output(
        build::cargo()
            .args(["tree", "--locked", "--manifest-path", manifest, "--target", target])
            .args([
                "--workspace",
                "--edges=normal,no-proc-macro",
                "--no-dedupe",
                "--prefix=none",
            ]),
    )?;
    let is_wanted = |tree: &&str| member.is_none_or(|member| tree.starts_with(&format!("{member} ")));
    // A foreign crate's line is `NAME vVERSION`. Those of our own crates also have a path.
    let linked = BTreeSet::from_iter(trees.split("\n\n").filter(is_wanted).flat_map(str::lines));

    let metadata = output(
        build::cargo()
            .args([
                "metadata",
                "--format-version=1",
                "--locked",
                "--manifest-path",
                manifest,
            ])
            .args(["--filter-platform", target]),
    )?;
    let metadata: Value = serde_json::from_str(&metadata).context("reading cargo metadata")?;
    let packages = metadata["packages"]
        .as_array()
        .context("cargo metadata lists no packages")?;

    Ok(packages
        .iter()
        .filter_map(parse_package)
        .filter(|found| linked.contains(format!("{} v{}", found.name, found.version).as_str()))
        .collect())
}

fn parse_package(package: &Value) -> Option<Crate> {
    // Old crates separate alternative licences by a slash, which is no SPDX expression.
    let to_spdx = |licence: &str| Vec::from_iter(licence.split('/').map(str::trim)).join(" OR ");
    Some(Crate {
        name: package["name"].as_str()?.to_owned(),
        version: package["version"].as_str()?.to_owned(),
        licence: package["license"].as_str().map(to_spdx),
        directory: Path::new(package["manifest_path"].as_str()?).parent()?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_the_foreign_crates_of_the_programs_and_not_those_of_the_tests() {
        let target = Arch::of_this_machine().unwrap().rust_target();
        let crates = list_of_workspace("Cargo.toml", Some(ALL_PROGRAMS), &target).unwrap();
        let has = |name: &str| crates.iter().any(|found| found.name == name);
        assert!(has("rustls") && has("aya"));
        assert!(!has("proptest") && !has("serde_derive") && !has("netctl"));

        for found in &crates {
            let is_spdx = found.licence.as_ref().is_some_and(|licence| !licence.contains('/'));
            assert!(is_spdx && found.directory.is_dir(), "{found:?}");
        }
    }
}

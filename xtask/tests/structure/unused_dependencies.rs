//! A manifest lists only the dependencies that its package uses, each in the section that needs it.

use std::collections::BTreeSet;

use crate::packages::{self, Dependency, Package};
use crate::tokens::{TestCode, is_word, read_crate};

/// Returns the first words of all paths in the code that a section of the manifest serves.
fn path_roots(package: &Package, section: Option<&str>) -> BTreeSet<String> {
    let mut roots = BTreeSet::new();
    for target in &package.targets {
        let tests = match (section, target.kind[0].as_str()) {
            (Some("build"), "custom-build") => TestCode::Skip,
            (Some("build"), _) | (_, "custom-build") | (None, "test" | "example" | "bench") => continue,
            (Some(_), _) => TestCode::Keep,
            (None, _) => TestCode::Skip,
        };
        for module in read_crate(&target.src_path, tests) {
            let (mut second_last, mut last, mut in_use_tree) = ("", "", false);
            for pair in module.tokens.windows(2) {
                let continues_path = last == "::" && is_word(second_last) && second_last != "use";
                if last == "use" || (pair[1] == "::" && !continues_path && !in_use_tree) {
                    roots.insert(pair[0].clone());
                }
                in_use_tree = (in_use_tree || last == "::" && pair[0] == "{") && pair[0] != ";";
                (second_last, last) = (last, &pair[0]);
            }
        }
    }
    roots
}

fn is_only_for_features(package: &Package, dependency: &str) -> bool {
    let listed = package.metadata["only-for-features"].as_array();
    listed.is_some_and(|names| names.iter().any(|name| name == dependency))
}

fn unused(package: &Package) -> Vec<String> {
    let mut unused = Vec::new();
    for section in [None, Some("dev"), Some("build")] {
        let roots = path_roots(package, section);
        let prefix = section.map(|kind| format!("{kind}-")).unwrap_or_default();
        for dependency in package.dependencies.iter().filter(|d| d.kind.as_deref() == section) {
            let name = dependency.rename.as_ref().unwrap_or(&dependency.name);
            // A package depends on itself only to turn on a feature for its tests.
            if *name != package.name && !is_only_for_features(package, name) && !roots.contains(&name.replace('-', "_"))
            {
                unused.push(format!("{}: {name} in [{prefix}dependencies]", package.name));
            }
        }
    }
    unused
}

#[test]
fn every_package_uses_its_dependencies() {
    let unused: Vec<String> = packages::all().iter().flat_map(unused).collect();
    assert!(
        unused.is_empty(),
        "remove these, or move them to [dev-dependencies] if only tests use them: {unused:#?}"
    );
}

#[test]
fn every_dependency_of_the_workspace_has_a_user() {
    let dependencies = packages::all().into_iter().flat_map(|package| package.dependencies);
    let used: BTreeSet<String> = dependencies.map(|d| d.rename.unwrap_or(d.name)).collect();
    let manifest = std::fs::read_to_string(packages::repository().join("Cargo.toml")).unwrap();
    let (_, section) = manifest.split_once("[workspace.dependencies]").unwrap();
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    let names = lines
        .filter(|line| is_word(line))
        .filter_map(|line| line.split(' ').next());
    let unused: Vec<&str> = names.filter(|name| !used.contains(*name)).collect();
    assert!(
        unused.is_empty(),
        "remove these from [workspace.dependencies]: {unused:?}"
    );
}

#[test]
fn a_planted_dependency_is_found() {
    let mut xtask = packages::all().into_iter().find(|p| p.name == "xtask").unwrap();
    let dependency = |name: &str| Dependency {
        path: None,
        name: name.to_owned(),
        rename: None,
        kind: None,
    };
    // `collections` occurs only inside paths, as in `std::collections::BTreeSet`.
    xtask.dependencies = vec![dependency("serde-json"), dependency("collections")];
    assert_eq!(unused(&xtask), ["xtask: collections in [dependencies]"]);
}

//! No package depends on one of a higher layer. ARCHITECTURE.md has the layers.

use std::path::Path;

use crate::packages::{self, repository};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    /// The vocabulary, the cores, `kernel` and the utilities.
    Shared,
    Daemon,
    Clients,
    /// What builds, packages and tests the product.
    Tools,
}

pub(crate) fn layer_of(path: &Path) -> Layer {
    let path = path.strip_prefix(repository()).unwrap();
    match path.iter().next().and_then(|directory| directory.to_str()) {
        Some("netd") => Layer::Daemon,
        Some("clients") => Layer::Clients,
        Some("dist" | "tests" | "xtask") => Layer::Tools,
        _ => Layer::Shared,
    }
}

#[test]
fn no_package_depends_on_a_higher_layer() {
    let mut upward = Vec::new();
    for package in packages::all() {
        let own_layer = layer_of(&package.manifest_path);
        for dependency in &package.dependencies {
            let is_for_tests = dependency.kind.as_deref() == Some("dev");
            if !is_for_tests
                && dependency
                    .path
                    .as_deref()
                    .is_some_and(|path| layer_of(path) > own_layer)
            {
                upward.push(format!("{} uses {}", package.name, dependency.name));
            }
        }
    }
    assert!(upward.is_empty(), "move the shared code below its users: {upward:#?}");
}

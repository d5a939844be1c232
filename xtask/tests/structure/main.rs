//! Checks the structure of every package: no circle of modules, no unused dependency, nothing compiled twice.
#![cfg(test)]

mod module_circles;
mod packages;
mod shared_build;
mod tokens;
mod unused_dependencies;

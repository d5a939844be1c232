//! Checks the structure of every package: no circle of modules, no unused dependency.
#![cfg(test)]

mod module_circles;
mod packages;
mod tokens;
mod unused_dependencies;

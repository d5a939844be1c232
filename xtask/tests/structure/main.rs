//! Checks the structure of every package: no circle of modules, no unused dependency and none on a higher layer,
//! nothing compiled twice, no lint switched off by accident, no unquoted text in a hint, no past release outside
//! the modules for it.
#![cfg(test)]

mod hints;
mod layers;
mod lint_guards;
mod module_circles;
mod packages;
mod past_releases;
mod shared_build;
mod tokens;
mod unused_dependencies;

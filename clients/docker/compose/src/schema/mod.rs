//! The keys of each version of the format, and the values that they take.

mod check;
mod keys;
mod project;
mod rule;

pub(crate) use check::{NEWEST, check, version};
pub(crate) use project::check_project;

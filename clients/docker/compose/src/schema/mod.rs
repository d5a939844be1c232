//! Validates the keys of a document and the types of their values.
//!
//! `rule` is a small schema language, and `check` applies it. `keys` is the schema of stack files, and
//! `project` that of the output of `docker compose config`.

mod check;
mod keys;
mod project;
mod rule;

pub(crate) use check::{NEWEST, check, version};
pub(crate) use project::check_project;

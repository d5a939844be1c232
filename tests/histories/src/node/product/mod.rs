//! The pure modules that are private to netd-run, netd-api and netd-leader. Their files here are symbolic links.
//!
//! That spares those packages a public interface for one test, and this test the build of both daemons.
#![allow(
    dead_code,
    unused_imports,
    reason = "the programs use more of these modules than the simulation does"
)]

mod list;
mod plan;
mod rules;
mod source;
pub(crate) mod task;
pub(crate) mod unnamed_volumes;

// These stand in for the shells around those modules, and so need their private items.
pub(crate) mod assignments;
pub(crate) mod data_check;
pub(crate) mod volume_rounds;

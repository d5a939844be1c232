//! Fuzzes every reader of wire and disk bytes. netd must accept or reject any input in bounded time, without panicking.
//!
//! A [`FuzzTarget`] is a reader with valid examples. The built-in driver mutates them at random; the program `guided`
//! uses libFuzzer's coverage guidance. Failing inputs are minimised and saved in `found/<target>/`, which the tests
//! replay first.
#![allow(
    clippy::disallowed_methods,
    reason = "tooling outside the deterministic core: it measures time"
)]

pub mod drive;
mod mutate;
mod regressions;
mod targets;

pub use regressions::{found, keep};
pub use targets::{FuzzTarget, all, raft_kinds};

//! Fuzzes every reader of wire and disk bytes. netd must accept or reject any input in bounded time, without panicking.
//!
//! A [`FuzzTarget`] is a reader with valid examples. The built-in driver mutates them at random; the program `guided`
//! uses libFuzzer's coverage guidance. Failing inputs are minimised and saved in `found/<target>/`, which the tests
//! replay first.
//!
//! An input fails if it causes a panic or takes 2 s of CPU time. No target covers the kernel's responses, some of
//! netd's own small files, most responses of netd's API and of dockerd, or the splitting of single fields in netctl,
//! netd-runc, netd-docker-api and netd-docker-driver.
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

//! The verbs of `cargo xtask`. They install, build and start; the demo and the benchmarks are programs in `tests/`.
//!
//! Every command waits for this package to compile, so it depends on neither tokio nor `model`.
#![allow(clippy::disallowed_methods, reason = "tooling around the daemon: it measures time")]

mod arch;
pub mod bench;
pub mod build;
mod cache;
mod cpu_time;
mod cross;
pub mod demo;
pub mod deny;
pub mod ebpf;
pub mod engines;
mod features;
pub mod fuzz;
pub mod lint_scripts;
pub mod model;
pub mod old_release;
pub mod package;
pub mod packages;
mod process;
pub mod python;
mod qemu;
pub mod release;
mod shipped;
pub mod sim;
pub mod storm;
mod suite;
pub mod test;
pub mod test_kernels;
mod tools;
pub mod ui;

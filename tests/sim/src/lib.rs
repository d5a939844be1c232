//! A deterministic simulator that runs a whole cluster's cores in one thread, with a virtual clock, network and disks.
//! It checks the invariants of docs/design/testing.md after each step. A seed generates a script, and a script gives
//! the same run everywhere.

mod disk;
mod event;
mod keys;
mod net;
mod oracle;
mod rng;
mod script;
mod shrink;
mod world;

pub use oracle::Violation;
pub use script::Script;
pub use shrink::shrink;
pub use world::{Report, run};

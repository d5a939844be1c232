//! A deterministic simulator that runs a whole cluster's cores in one thread, with a virtual clock, network and disks.
//! It checks the invariants that `oracle` lists after each step. A seed generates a script, and a script gives the same
//! run everywhere.
//!
//! The simulated leader runs the daemon's own logic for Raft's members, the node monitor, key rotation, rollouts and
//! fences. It learns of deaths from gossip, or directly from the faults in runs without agents. Certificates are plain
//! numbers, tasks never fail, and a model stands in for netd-run's leases. Leaps of a clock affect neither the leases
//! nor the fences' timers.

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

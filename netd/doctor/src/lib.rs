//! The checks of `netctl doctor`. Each one observes, and a pure function turns the observation into a verdict.
//!
//! netd runs them on every node. netctl runs those of [`host`] itself while netd is down. All of them block.
//!
//! - [`host`] looks at one host: its kernel, disk, firewall, ports and resolvers.
//! - [`links`] probes the ports and the MTU between nodes.
//! - [`members`] and [`clock`] compare what the nodes report about themselves.
//! - [`databases`], [`prefer`], [`safety`] and [`size`] look at the cluster as a whole.
//! - [`Check`] names the checks, and [`report`] orders their findings.

mod check;
pub mod clock;
pub mod databases;
pub mod host;
pub mod links;
pub mod members;
pub mod prefer;
pub mod safety;
pub mod size;

pub use check::{Check, assign_to_node, report};

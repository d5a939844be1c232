//! The checks of `netctl doctor`. Each one observes, and a pure function turns the observation into a verdict.
//!
//! netd runs them on every node. netctl runs those of [`host`] itself while netd is down. All of them block.

mod check;
pub mod clock;
pub mod host;
pub mod links;
pub mod members;
pub mod prefer;
pub mod size;

pub use check::{Check, assign, report};

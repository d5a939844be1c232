//! Small helpers that all other packages may use. This package has no dependencies.
//!
//! - [`Backoff`] and [`exponential_delay`] compute the delays between retries.
//! - [`IgnorePoison`] takes a lock even if an earlier holder panicked.
//! - [`Sightings`] measures for how long something has been observed.
//! - [`fault_injection`] plants faults in the cores, for the simulator.
//! - [`text`] shortens lists for messages.
//! - [`escape`] makes foreign text safe for terminals and logs, and [`shell`] for a shell.
//! - [`clock`] reads the wall clock, and [`atomic_file`] replaces a file. Deterministic packages may use all but these two.

pub mod atomic_file;
mod backoff;
pub mod clock;
pub mod escape;
pub mod fault_injection;
mod poison;
pub mod shell;
mod sightings;
pub mod text;

pub use backoff::{Backoff, exponential_delay};
pub use poison::IgnorePoison;
pub use sightings::Sightings;

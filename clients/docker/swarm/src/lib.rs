//! Swarm's objects as netd's, and back.

pub mod cluster;
mod error;
pub mod file;
mod filters;
mod ids;
pub mod json;
mod known_labels;
pub mod network;
pub mod node;
mod outcome;
mod removal;
pub mod service;
pub mod task;
pub mod time;

pub use error::{Error, Result};
pub use filters::Filters;
pub use ids::{derived_id, lookup, parse_version};
pub use known_labels::Labelled;
pub use outcome::Outcome;

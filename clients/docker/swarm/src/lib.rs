//! Translates between the JSON objects of Docker Swarm's API and netd's own objects.
//!
//! netd-docker-api uses this package to serve Docker's clients. netctl uses it to deploy stack files and to
//! import a swarm. Statuses and error texts follow dockerd, because clients depend on them.
//!
//! Each kind of object has a module: [`cluster`], [`node`], [`network`], [`service`], [`task`], and
//! [`file`](mod@file) for secrets and configs. Their `to_docker` functions render a response. Their async
//! functions make changes through netd's socket. A field that only Swarm has is kept in an *annotation*, a
//! string that netd stores with the object.
//!
//! [`json`], [`time`], [`Filters`] and [`lookup`] implement the conventions that all routes share.

pub mod cluster;
mod error;
pub mod file;
pub mod file_versions;
mod filters;
mod ids;
pub mod json;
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
pub use outcome::Outcome;

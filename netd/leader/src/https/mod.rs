//! The leader's work on the proxy and the certificates.

pub mod controller;
pub mod orders;
mod proxy_service;
mod proxy_tasks;
pub mod stored;

pub use stored::{Stored, now};

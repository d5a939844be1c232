//! The Unix socket: HTTP/1.1 and JSON below `/v1`. Root alone may connect in this version.
//!
//! Handlers check, call the rooms, and wait for nothing but the answer; waiting for convergence is the client's, by
//! `/v1/convergence`.
#![allow(clippy::disallowed_methods, reason = "a shell may ask the clock")]
#![allow(clippy::disallowed_types, reason = "no decision is taken here")]

mod answer;
mod cluster;
mod endpoints;
mod internal;
mod leader_route;
mod networks;
mod node_ref;
mod nodes;
mod not_leader;
mod placement;
mod ports;
mod repeatable;
mod routes;
mod services;
mod settings;
mod socket;
mod status;
mod stream_query;
mod tasks;
mod watch;

use std::sync::Arc;

use netd_lifecycle::Daemon;

pub use routes::router;
pub use socket::{listen, serve};
pub use stream_query::query;

/// State of every handler.
pub type ApiState = Arc<Daemon>;

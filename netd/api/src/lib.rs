//! The API on the Unix socket: HTTP/1.1 and JSON under `/v1`.
//!
//! Handlers validate a request, call the daemon's subsystems and respond. They do not wait for convergence; clients
//! poll `/v1/convergence` for that.
//!
//! A request passes these modules in order:
//!
//! 1. `server` accepts the connection and identifies the caller.
//! 2. `routes` has the table of all routes.
//! 3. `pipeline` checks the caller's role, applies limits and writes the audit log.
//! 4. `forward` sends the request to another node, usually the leader, if the route requires that.
//! 5. `handlers` respond. Watches are served by `feed`, and Prometheus by `metrics`.
//!
//! `http` has the types that these modules share. `https_traffic`
//! follows the access log of this node's HTTPS proxy, for the handlers and the metrics.
//!
//! Handlers read two kinds of state. The *intent* is the desired state in the managers' Raft log, numbered by
//! *revisions*. The *facts* are what the nodes observe and gossip, such as endpoints and health.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod feed;
mod forward;
pub mod fuzz;
mod handlers;
mod http;
mod https_traffic;
mod metrics;
mod pipeline;
mod routes;
mod server;

use std::sync::Arc;

use netd_lifecycle::Daemon;

pub use feed::run_feeds;
pub use forward::stream_query::query;
pub use https_traffic::run_https_traffic;
pub use metrics::run_metrics;
pub use routes::router;
pub use server::{
    node_streams::serve_streams,
    socket::{listen, serve},
};

/// The state that axum passes to every handler.
pub type ApiState = Arc<Daemon>;

//! The API on the Unix socket: HTTP/1.1 and JSON under `/v1`.
//!
//! Handlers validate a request, call the daemon's subsystems and respond. They do not wait for convergence; clients
//! poll `/v1/convergence` for that.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod addresses;
mod answer;
mod assignments;
mod attachments;
mod audit;
mod body;
mod caller;
mod change;
mod cluster;
mod cluster_upgrade;
mod condition;
mod data_writer;
mod datapath;
mod diagnosis;
mod doctor;
mod encryption;
mod endpoints;
mod exec;
mod feed;
mod files;
mod flows;
pub mod fuzz;
mod guard;
mod https;
mod images;
mod internal;
mod labels;
mod leader_problems;
mod leader_route;
mod leading;
mod limits;
mod metrics;
mod networks;
mod node_access;
mod node_call;
mod node_ref;
mod node_stream;
mod nodes;
mod not_leader;
mod older_client;
mod older_leader;
mod openapi;
mod page;
mod parameters;
mod passed_headers;
mod placement;
mod policy;
mod ports;
mod recovery;
mod relay;
mod relay_wire;
mod repeatable;
mod route;
mod routes;
mod service_update;
mod services;
mod settings;
mod signature;
mod socket;
mod status;
mod steps;
mod stream_query;
mod streams;
mod subnets;
mod task_check;
mod task_files;
mod tasks;
mod trace;
mod upgrade;
mod version;
mod volumes;
mod watch;
mod worker_access;

use std::sync::Arc;

use netd_lifecycle::Daemon;

pub use feed::run_feeds;
pub use https::keep_https;
pub use images::keep_images;
pub use metrics::run_metrics;
pub use node_stream::serve_streams;
pub use routes::router;
pub use socket::{listen, serve};
pub use stream_query::query;
pub use volumes::keep_register;

pub type ApiState = Arc<Daemon>;

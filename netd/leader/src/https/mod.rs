//! Serves public names over HTTPS through the service `netd-proxy`, which runs Caddy.
//!
//! [`controller`] has the loops, and `plan` their decisions. They act through `proxy_service` (the service in the
//! log), `proxy_tasks` (its running tasks) and `order_scheduler` with [`orders`] (the CA). [`stored`] reads the log.
//! The package `netd-https` builds Caddy's configuration and speaks ACME.

pub mod controller;
mod order_scheduler;
pub mod orders;
mod plan;
mod proxy_ports;
mod proxy_service;
mod proxy_tasks;
pub mod stored;
pub mod traffic;

pub use stored::Stored;

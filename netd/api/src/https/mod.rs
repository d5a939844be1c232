//! HTTPS: `/v1/https`, and the leader's work on the proxy and the certificates. `netd-https` decides.

pub(crate) mod handlers;
mod keeper;
mod orders;
mod proxy_service;
mod proxy_tasks;
mod stored;

pub use keeper::keep_https;
pub(crate) use stored::{Stored, now};

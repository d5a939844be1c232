//! Plumbing that netd's programs share. None of it decides anything about a cluster.

pub mod http;
pub mod problems;
pub mod startup;
pub mod sync;
pub mod tcp_forward;

//! Counts the requests of each route, from the proxy's access log.
//!
//! Caddy's own metrics cannot tell two routes of one name apart, and start from zero at each reload. So netd reads
//! the access log on each node of the proxy:
//!
//! 1. [`LoggedRequest`] parses a line that Caddy has written.
//! 2. [`NodeTraffic`] counts it, and remembers which routes answer only 502.
//! 3. [`probe`] tells which protocol the tasks of such a route speak.
//! 4. On the leader, [`ClusterTraffic`] adds up the nodes' [`TrafficReport`]s, and words the problems.
//!
//! [`AccessFilter`] selects the requests for `netctl https logs`. Nothing here does I/O or reads a clock.
//!
//! Each route starts with a `log_append` handler that names it, so netd never repeats Caddy's matching. Only a
//! configured route has counters. Caddy's `per_host` metrics would make a series for every `Host` that a client sends.

mod cluster;
mod counts;
mod filter;
mod logged_request;
mod node;
pub mod probe;
#[cfg(test)]
mod tests;

pub use cluster::ClusterTraffic;
pub use counts::{Counts, LATENCY_BOUNDS_US, STATUS_CLASSES};
pub use filter::AccessFilter;
pub use logged_request::LoggedRequest;
pub use node::{NodeTraffic, ProbeOrder, Target, TrafficReport, targets_of};

/// The figures of `netctl https ls` cover this many milliseconds, and a 502 counts as evidence for as long.
const WINDOW_MS: u64 = 300_000;
/// A route is a problem after this many answers of 502 in a row. One dying task can cause a single one.
const FAILURES_FOR_PROBLEM: usize = 3;

/// The directory of the access log, below [`proxy_directory`]. Unpacking a bundle spares names that start with a dot.
pub const LOG_DIRECTORY: &str = ".log";
/// The file to which Caddy writes. When it is full, Caddy renames it to `access-TIME-size.log`, which sorts before it.
pub const LOG_FILE: &str = "access.log";

/// Returns the path of the proxy's tmpfs inside its container.
pub const fn proxy_directory() -> &'static str {
    crate::proxy::RUN_DIR
}

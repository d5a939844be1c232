//! RPC between nodes and managers, over TLS 1.3 on port 2377.
//!
//! A client without a valid certificate can present a token, or exchange an old certificate by proving its key. A node
//! with one keeps a stream open (`DispatcherClient`): intent increments come down; reports, requests and answers go up.
//! The manager's `Dispatcher` holds the reports in memory, never in the log.
//!
//! Messages are length-prefixed JSON. Unknown messages from newer releases are skipped.
//!
//! This package holds what both ends share. The client is in `netd-agent`, and the server in `netd-manager`.
//!
//! - [`message`] and [`task_reports`] define the messages, and [`frame`] puts them on the wire.
//! - [`IntentWatch`] holds a node's copy of the *intent*, the cluster's desired state. [`CompactDelta`] updates it.
//! - [`node_stream`] opens byte streams from one node to another.
//!
//! Streams go to the leader. A follower serves a node too, but names the leader, and the node connects there before it
//! closes the old stream. The first report on a stream lists all tasks. Later reports list only those
//! that have changed.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod addresses;
mod compact_delta;
pub mod frame;
mod heartbeat;
mod intent_watch;
mod local_manager;
pub mod message;
pub mod node_stream;
pub mod report_changes;
pub mod task_reports;

use std::time::Duration;

use model::intent::Intent;

pub use addresses::{NamedDevice, NodeAddresses};
pub use compact_delta::CompactDelta;
pub use heartbeat::Heartbeat;
pub use intent_watch::IntentWatch;
pub use local_manager::{LocalDispatcher, LocalManager};

/// TCP connect, TLS handshake and first message together may take this long.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the leader's answer to a change. That may wait 25 s for stopping tasks; clients give up after 30 s.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(28);
/// A stream is closed after this many heartbeat intervals without a message.
pub const MISSED: u32 = 4;
/// Longest time that writing one message may take.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Handshakes and joins under way at once; more wait in the kernel's queue.
pub const MAX_HANDSHAKES: usize = 256;
/// Streams open at once; more are refused.
pub const MAX_STREAMS: usize = 8192;
/// Requests of one node under way at once; more are refused.
pub const MAX_REQUESTS: usize = 64;
/// Maximum size of a join request or response, in bytes.
pub const MAX_JOIN: usize = 64 << 10;
/// Maximum size of a message from a node, in bytes.
pub const MAX_MESSAGE_TO_MANAGER: usize = 4 << 20;
/// Maximum size of a message to a node, in bytes. The full intent is the largest.
pub const MAX_MESSAGE_TO_NODE: usize = 64 << 20;

/// The heartbeat interval of both sides: the setting `dispatcher-heartbeat`.
fn heartbeat_interval(intent: &Intent) -> Duration {
    intent.settings.dispatcher_heartbeat()
}

/// The least time between two reports of a node. It holds the leader's load to 5,000 reports a second.
pub fn report_interval(intent: &Intent) -> Duration {
    Duration::from_micros(200 * intent.nodes.len() as u64)
}

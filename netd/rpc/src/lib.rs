//! What managers and nodes say to each other on the managers' RPC port (2377/tcp), in TLS 1.3.
//!
//! Without a certificate two things can be said: a token, to join ([`join`]), and an old certificate that does not count
//! any more, proved by the node's key, to get a new one ([`trade_in`]). With one, a node keeps a stream open
//! to any manager ([`Uplink`]): intent comes down as increments; reports, requests and answers go up. The manager's side
//! is the [`Hub`]: it holds what nodes reported in memory (never in the log) and reaches the log through a
//! [`ManagerPort`]. Messages are JSON in frames with a length; an unknown message of a newer version is skipped.
#![allow(clippy::disallowed_methods, reason = "a shell may ask the clock")]
#![allow(clippy::disallowed_types, reason = "no decision is taken here")]

mod addresses;
pub mod frame;
mod heartbeat;
mod intent_watch;
mod local_manager;
pub mod message;
pub mod task_reports;

use std::time::Duration;

use model::intent::Intent;

pub use addresses::NodeAddresses;
pub use heartbeat::Heartbeat;
pub use intent_watch::IntentWatch;
pub use local_manager::{LocalDispatcher, LocalManager};

/// TCP connect, TLS handshake and first message together may take this long.
pub const HANDSHAKE: Duration = Duration::from_secs(5);
/// A stream on which nothing came for so many heartbeats is closed.
pub const MISSED: u32 = 4;
/// Longest time that writing one message may take.
pub const IDLE: Duration = Duration::from_secs(20);
/// Handshakes and joins under way at once; more wait in the kernel's queue.
pub const MAX_HANDSHAKES: usize = 256;
/// Streams open at once; more are refused.
pub const MAX_STREAMS: usize = 8192;
/// Requests of one node under way at once; more are refused.
pub const MAX_REQUESTS: usize = 64;
/// Octets of a message of a joining node, and of the answer.
pub const MAX_JOIN: usize = 64 << 10;
/// Octets of a message of a node.
pub const MAX_UP: usize = 4 << 20;
/// Octets of a message to a node: a snapshot of the intent is the largest.
pub const MAX_DOWN: usize = 64 << 20;

/// Both sides say something at least this often: the cluster's `dispatcher-heartbeat`.
fn beat(intent: &Intent) -> Duration {
    intent.settings.dispatcher_heartbeat()
}

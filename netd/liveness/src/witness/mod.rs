//! Tells other nodes whether this node's tasks still run while its netd is down.
//!
//! From outside, a frozen host looks like one whose netd is only stopped: both complete TCP handshakes and say nothing
//! more. So while netd is silent, the task runner netd-run answers probes on the gossip port, as the *witness* of its
//! tasks. `netd_gossip::verdict` judges the answers.
//!
//! - [`pulse`] has the heartbeat files by which netd and netd-run notice each other's silence.
//! - [`Witness`] is the responder in netd-run, and [`LockNotice`] the one in a netd whose keys are locked.
//! - [`wire`] encodes the probes and their answers.

mod listener;
mod lock_notice;
pub mod pulse;
mod server;
pub mod wire;

pub use lock_notice::LockNotice;
pub use server::Witness;

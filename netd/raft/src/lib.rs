//! Consensus among the managers: replicates the state machine of [`cluster::state`] with Raft.
//!
//! This package is a pure core. It uses no clock, socket, thread or ambient randomness, and reaches storage only
//! through [`log::Disk`]. `netd-manager` drives it in production, and the simulator drives it in tests.
//!
//! - [`peer`] wraps the `raft` library in netd's own types and wire format.
//! - [`log`] stores entries and snapshots so that they survive a power cut.
//! - [`node`] combines a peer, a log and the state machine into one manager. Start reading there.
//! - [`membership`] decides when the leader adds, promotes and removes Raft members.

pub mod log;
pub mod membership;
pub mod node;
pub mod peer;

//! Consensus among the managers: replicates the state machine of [`cluster::state`] with Raft.
//!
//! This package is a pure core. It uses no clock, socket, thread or ambient randomness, and reaches storage only
//! through [`log::Disk`]. `netd-manager` drives it in production, and the simulator drives it in tests.
//!
//! - [`peer`] wraps the `raft` library in netd's own types and wire format.
//! - [`log`] stores entries and snapshots so that they survive a power cut.
//! - [`node`] combines a peer, a log and the state machine into one manager. Start reading there.
//! - [`membership`] decides when the leader adds, promotes and removes Raft members.
//!
//! # Writes and reads
//!
//! 1. A manager sends a client's request to the leader unchanged, under an id. If the leader changes meanwhile, the
//!    manager sends it again, and it takes effect once.
//! 2. The leader joins the waiting requests into one durable write. It sends the entries while it writes, so the
//!    followers write at the same time.
//! 3. The leader responds when a majority has written the entry. Subscribers to the intent learn of it afterwards.
//!
//! A read waits for a read index from the leader. After 1.5 s without a leader, a manager responds from its own state,
//! and marks the response with the header `netd-stale`.
//!
//! On a LAN the managers replace a dead leader after 300 to 600 ms. A leader that stands still for as long, because of
//! its disk or CPU, loses the lead too.
//!
//! # A new beginning
//!
//! `netctl cluster init --force-new` and `netctl cluster restore` start a new *epoch*, which is later than everything
//! that the lost managers can have sent. The log continues at the next multiple of 2^40, and ids at the next multiple
//! of 1,000. Addresses, VNIs and marks have no room for such a jump, and continue in the other half of their range. A
//! former manager that meets a later epoch becomes a worker. `cluster::recovery` explains what the surviving nodes add.

pub mod log;
pub mod membership;
pub mod node;
pub mod peer;

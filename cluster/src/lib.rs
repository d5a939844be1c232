//! Pure core of the cluster: what was agreed ([`state`], fed by [`raft`], kept by [`log`], all three in a [`manager`]) and what is told
//! ([`rows`], [`membership`]).
//!
//! No clock, no socket, no thread, no ambient randomness: time, entropy and bytes come in as arguments, decisions and
//! bytes go out. The shells are in netd: `store` drives a [`manager`], `gossip` drives `membership` and `rows`.

pub mod fault_injection;
pub mod gossip;
pub mod ipam;
pub mod key_rotation;
pub mod log;
pub mod membership;
pub mod node_monitor;
pub mod placement;
pub mod raft;
pub mod raft_members;
pub mod raft_node;
pub mod rollout;
pub mod rows;
pub mod seal;
pub mod state;
pub mod testing;
pub mod view;

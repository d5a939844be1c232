//! The cluster's pure core: the replicated state machine, placement, rollouts, and gossip's rows
//! and membership.
//!
//! It uses no clock, socket, thread or ambient randomness. Time, entropy and bytes come in as arguments; decisions and
//! bytes go out. netd and the simulator drive it.

pub mod addresses;
pub mod behaviour;
pub mod encryption;
pub mod fault_injection;
pub mod fences;
pub mod files;
pub mod floating;
pub mod gossip;
pub mod ipam;
pub mod job;
pub mod key_rotation;
pub mod membership;
pub mod moves;
pub mod nat;
pub mod node_monitor;
pub mod outage;
pub mod placement;
pub mod port_set;
pub mod recovery;
pub mod rollout;
pub mod rows;
pub mod seal;
pub mod settings;
pub mod state;
pub mod testing;
pub mod upgrade;
pub mod verdict;
pub mod view;
pub mod volumes;

/// The log target under which the shells report the decisions of these cores, at the level debug.
pub const DECISIONS: &str = "netd::decisions";
/// Docker's label for the stack of a service.
const STACK_LABEL: &str = "com.docker.stack.namespace";

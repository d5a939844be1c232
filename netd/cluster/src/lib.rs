//! The cluster's pure core: the replicated state machine, placement, rollouts, and the view that joins
//! its intent with the facts of [`netd_gossip`].
//!
//! It uses no clock, socket, thread or ambient randomness. Time, entropy and bytes come in as arguments; decisions and
//! bytes go out. netd and the simulator drive it.
//!
//! # Terms
//!
//! - The *intent* is the desired state: nodes, networks, services and placements. The managers replicate it through
//!   Raft (*the log*), and their leader changes it one command at a time.
//! - The *facts* are the observed state: each node's health, and the signed *rows* that it gossips about itself.
//! - A *slot* is a numbered replica of a service, and a *task* is the process or container that fills it.
//! - A *confined* worker is a node whose claims the cluster does not trust.
//!
//! # Modules
//!
//! | area | modules |
//! |---|---|
//! | the state machine | [`state`], [`settings`], [`nat`], [`files`], [`behaviour`], [`recovery`] |
//! | releases | [`upgrade`] for the previous one, [`stored`] for the data of all |
//! | allocation | [`ipam`], [`addresses`], [`port_set`] |
//! | scheduling | [`placement`], [`rollout`], [`moves`], [`job`], [`volumes`], [`fences`] |
//! | a node's view | [`view`] joins the facts with the intent; [`endpoint_names`] says which names a row may announce; [`task_changes`] finds the slots that a new intent concerns |
//! | failures | [`node_monitor`], [`floating`] |
//! | keys and secrecy | [`key_rotation`], [`encryption`], [`redaction`] |
//! | test support | [`testing`] |

pub mod address_claims;
mod address_runs;
pub mod addresses;
pub mod assignment;
pub mod behaviour;
pub mod encryption;
pub mod endpoint_names;
pub mod fences;
pub mod files;
pub mod floating;
pub mod ipam;
pub mod job;
pub mod key_rotation;
pub mod last_task;
pub mod moves;
pub mod nat;
pub mod nat64;
pub mod node_monitor;
pub mod outside_peers;
pub mod placement;
pub mod port_set;
pub mod recovery;
pub mod redaction;
pub mod replica_record;
pub mod rollout;
pub mod settings;
pub mod site_order;
pub mod state;
pub mod stored;
pub mod task_changes;
pub mod testing;
pub mod upgrade;
pub mod view;
pub mod volumes;

/// The log target under which callers report the decisions of this package, at the level debug.
pub const DECISIONS: &str = "netd::decisions";

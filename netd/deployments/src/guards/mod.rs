//! Keeps closed what a user has closed. This package does no I/O.
//!
//! A *guard* is whatever narrows access: an allow list, a bound address, a password, a mode of policy. [`lost_guards`]
//! compares two states of the cluster, and names each guard of the first that the second lacks. The other modules
//! apply that one comparison:
//!
//! - [`admission`] refuses a request that would lose a guard as a side effect, and warns of those that it removes.
//! - [`rollback`] computes the specification to which a failed update returns.
//! - [`effects`] lists what a deployment does to the guards of its services.
//! - [`absent_nodes`] finds the guards that a node has missed while its netd was away.
//!
//! [`labels`] and [`port_addresses`] read the labels that set guards, and [`known_labels`] refuses mistyped ones.
//! [`renames`] and [`released`] protect the guards that no label has set.
//!
//! # Adding a guard
//!
//! 1. Add its variant to `Guard`, and its comparison to `compare`.
//! 2. Keep it in `rollback`, and say in `absent_nodes` which nodes take part in it.
//! 3. Add a row to the tables in `tests.rs`. If the guard depends on other services or on labels, add it to the random
//!    histories in `tests/histories` too.
//! 4. Add it to the model of the network (docs/design/network-model.md, "Adding a feature").

pub mod absent_nodes;
pub mod admission;
mod allow_list;
mod compare;
pub mod effects;
mod guard;
pub mod known_labels;
pub mod labels;
pub mod port_addresses;
pub mod ports;
pub mod released;
pub mod renames;
pub mod rollback;
mod routes;
#[cfg(test)]
mod tests;

pub use compare::{added_guards, intent_of, is_moved_port, lost_guards, with_service};
pub use guard::{Guard, LostGuard};

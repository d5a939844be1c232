//! Tracks which node has which volume, and moves volumes between nodes (docs/design/volumes.md).
//!
//! The *register* is the part of the Raft log that lists the *copies* of each volume, at most one for each node,
//! and the slots that use them. Placement follows it, so that a task returns to its data.
//!
//! - [`controller`] is the leader's loop, `plan` has its decisions, and `polling` paces its requests to nodes.
//! - `node_inventory` compares the register with the volumes that nodes have.
//! - [`task_inventory`] records the unnamed volumes and binds of tasks. `inventory_rounds` does that for each new
//!   task under the policy `stay`, and [`stay_all`] for running tasks when the policy is turned on.
//! - `file_rounds` keeps the record of each replica's files up to date.
//! - [`early_entrances`] keeps a new port, route or alias away from files that a service gives up.
//! - [`move_plan`] checks a move, and [`target_check`] gets its target ready for the tasks. It waits in
//!   [`pending_moves`] if that takes long. [`transfer`] carries it out.
//! - [`leader`] gives all of them access to the log and to the nodes.

pub mod controller;
pub mod early_entrances;
mod file_rounds;
pub mod file_waits;
mod inventory_rounds;
pub mod leader;
pub mod move_plan;
mod node_inventory;
pub mod pending_moves;
mod plan;
mod polling;
pub mod stay_all;
pub mod target_check;
pub mod task_inventory;
pub mod transfer;

pub use node_inventory::{check_new_volumes, find_copies_of_files, find_new_volumes};

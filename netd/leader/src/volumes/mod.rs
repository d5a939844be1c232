//! The leader's work on the register of volumes (docs/design/volumes.md).

pub mod controller;
mod inventory_rounds;
pub mod leader;
pub mod move_plan;
mod node_inventory;
mod questions;
pub mod stay_all;
pub mod task_inventory;
pub mod transfer;

pub use node_inventory::find_new_volumes;

//! `/v1/volumes`, and the leader's work on the register of volumes (docs/design/volumes.md).

pub(crate) mod copies;
pub(crate) mod drain;
mod inventory;
mod inventory_rounds;
mod keeper;
mod leader;
mod move_plan;
pub(crate) mod moves;
mod questions;
pub(crate) mod search;
pub(crate) mod stay_all;
mod survey;
mod transfer;

pub use keeper::keep_register;
pub(crate) use survey::find_new_volumes;

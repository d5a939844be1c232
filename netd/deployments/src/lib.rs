//! Plans the deployment of a stack, and decides how it is undone. This package does no I/O.
//!
//! [`deploy`] plans each move of a deployment, [`conflicts`] checks its result beforehand, and [`waits`] judges the tasks.
//! The other modules plan the rollback of the last one. Each service has
//! three specifications there: the one `before` the deployment, the `deployed` one, and the `current` one, which
//! differs from that if the service was changed later.
//!
//! - [`restored_spec`] combines the three into the specification that a service returns to.
//! - [`plan_rollback`] does that for a whole stack, hands back the routes, ports and data that have passed between its
//!   services, and orders the changes.
//! - [`Step::first_stage`] and [`second_stage`] give a service its former files before its former ports and routes.
//!   [`EarlyEntrance`] finds any other change that lacks this order.
//!
//! A rollback leaves the recorded specifications alone, so repeating an interrupted one computes the remaining steps.
//! The plan compares the guards of the whole cluster before and after. Each step is then admitted with
//! `lift_guards`, because that admission sees only one step at a time.

#![forbid(unsafe_code)]

mod aliases;
pub mod conflicts;
pub mod deploy;
mod derived_names;
mod entrances;
mod files;
pub mod guards;
mod later_changes;
pub mod logins;
mod order;
mod plan;
mod restore;
mod stages;
mod step;
#[cfg(test)]
mod tests;
pub mod waits;

pub use derived_names::{derived_id, derived_volume_name};
pub use entrances::{EarlyEntrance, PresentTask};
pub use files::{has_same_files, written_mounts};
pub use plan::{RollbackPlan, plan_rollback};
pub use restore::{PUSHED_FROM_LABEL, differs, restored_spec};
pub use stages::{ANNOTATION as FIRST_STAGE_ANNOTATION, end_first_stage, second_stage, warn_of_unfinished_rollback};
pub use step::{Action, Step};

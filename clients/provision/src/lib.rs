//! `netctl node add`: observes hosts over ssh, plans, installs netd, joins, and checks the result.
//!
//! It stores no progress, so a repeated run plans only the steps that are still missing.

mod apply;
mod cluster;
mod destination;
pub mod fuzz;
mod host;
mod options;
mod own_files;
mod package;
mod plan;
mod release;
mod run;
mod shell;
mod user;
mod verify;

pub use options::Options;
pub use plan::{HostPlan, Plan, Step};
pub use run::{Outcome, Run};
pub use user::User;

//! Implements `netctl node add`, which installs netd on hosts over ssh and joins them to the cluster.
//!
//! A [`Run`] has four phases: `cluster` and `host` observe, `plan` decides the steps without any I/O, `apply`
//! executes them through one `shell` on each host, and `verify` checks the new nodes. The installed files come from a
//! `package`, or from this host's `own_files`.
//!
//! No progress is stored. A repeated run observes again, and plans only the steps that are still missing.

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

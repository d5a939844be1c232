//! Implements `netctl node add`, which installs netd on hosts over ssh and joins them to the cluster.
//!
//! A [`Run`] has four phases: `cluster` and `host` observe, `plan` decides the steps without any I/O, `apply`
//! executes them through one `shell` on each host, and `verify` checks the new nodes. The installed files come from a
//! `package`, or from this host's `own_files`.
//!
//! [`Setup`] implements `netctl setup` with the same parts. It also creates the cluster, and chooses its settings.
//!
//! No progress is stored. A repeated run observes again, and plans only the steps that are still missing.

mod apply;
mod cluster;
mod destination;
pub mod fuzz;
mod host;
mod login;
mod options;
mod outcome;
mod own_files;
mod package;
mod plan;
mod release;
mod run;
mod setup;
mod shell;
mod user;
mod verify;

pub use options::Options;
pub use outcome::Outcome;
pub use plan::{HostPlan, NewCluster, Plan, Step};
pub use run::Run;
pub use setup::{Request, Setup, SetupOptions, SetupPlan};
pub use user::User;

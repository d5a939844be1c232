//! Checks the rules for data against random histories of deployments and faults. See docs/design/data-histories.md.
//!
//! - `history` draws the steps from a seed, and shrinks a failure.
//! - `user` takes the steps, and checks the waits and the outcome of deployments.
//! - `world` has the log, the leader and the clients, and lets time pass for each `node` with its `disk`.
//! - `oracle` judges the starts of databases by the rows on the disks.
//! - `swap` has the steps of a fixed history, in which services exchange their volumes.

mod disk;
mod history;
mod node;
mod oracle;
mod swap;
mod user;
mod world;

pub use history::{FIRST_SEED_WITH_SHARED_SOURCES, History};
pub use oracle::Violation;
// netd-run's state machine expects this module at the root of its package.
use node::product::unnamed_volumes;
pub use swap::Swap;
pub use user::Report;

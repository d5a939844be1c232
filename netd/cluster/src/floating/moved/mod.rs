//! Floating addresses that a job moves at their provider (docs/design/moved-addresses.md).
//!
//! In a cloud, no announcement on the link moves an address. So the leader chooses the holder, records it in the log,
//! and runs the user's job to tell the provider. One execution of that job is a *run*.
//!
//! | module | runs on | does |
//! |---|---|---|
//! | `check` | the leader | admits the job |
//! | `situation` | the leader | reduces the intent and the facts to what the plan needs |
//! | `plan` | the leader | chooses the holder, and when a run starts and ends |
//! | `rivals` | the leader | keeps translated addresses on different nodes |
//! | `run` | the leader | makes the service of a run |
//! | `node` | every node | says whether the node has the address, and what it gossips |

mod check;
mod node;
mod plan;
mod rivals;
mod run;
mod situation;
#[cfg(test)]
mod tests;

pub(super) use check::check_mover;
pub use check::check_release;
pub use node::{NodePart, should_have};
pub use plan::{MovePlanner, MoveStep, RunEnd, after_failure, after_success};
pub use rivals::Rivals;
pub(super) use rivals::restart_separated;
pub(super) use run::restarted;
pub use run::{RunFailure, run_spec};
pub use situation::Situation;

pub use crate::address_runs::{abandoned_runs, run_name};

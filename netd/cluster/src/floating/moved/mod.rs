//! Floating addresses that a job moves at their provider.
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
//!
//! The holder is in the log because a provider's API has no arbiter, as the link is for ARP. Two parts of a split
//! cluster would otherwise take the address from each other for ever.
//!
//! # A move
//!
//! 1. The leader records a node as `chosen`, and clears `is_settled`.
//! 2. That node adds the address. Its row says `holding` once its data path serves the ports there.
//! 3. The leader creates the run.
//! 4. When the log has the run's end, the leader removes the run. Then it records the node as `holder` and sets
//!    `is_settled`, or counts a failure.
//! 5. The former holder removes the address.
//!
//! Both nodes serve from step 2 to step 5, so it does not matter when the provider switches. `floating::holder` names
//! only the recorded holder, so `--egress` follows at step 4, when the provider admits the source.
//!
//! An election within step 4 loses the result, and the run is repeated. A failed run may have moved the address, so
//! even the way back to the holder needs a run. The choice never changes while a run exists, and no run starts while a
//! fence of the last one stands.
//!
//! The plan's property tests drive it against a model of a provider. The simulator has no such addresses.

mod check;
mod node;
mod plan;
mod rivals;
mod run;
mod situation;
#[cfg(test)]
mod tests;

pub(super) use check::check_mover;
pub use node::{NodePart, should_have};
pub use plan::{MovePlanner, MoveStep, RunEnd, after_failure, after_success};
pub use rivals::Rivals;
pub(super) use rivals::restart_separated;
pub(super) use run::restarted;
pub use run::{RunFailure, run_spec};
pub use situation::Situation;

pub use crate::address_runs::{abandoned_runs, run_name};

//! Detects nodes that are only half alive (docs/design/verdicts.md).
//!
//! Gossip knows only whether a node's netd and its host answer. The node's tunnel may still drop packets, or its
//! tasks may be gone. Each node therefore probes its peers, and forms a *verdict* on each, which load balancing,
//! DNS and placement follow. [`Judge`] schedules the probes and combines the results of these modules:
//!
//! - `pair` and `flaps` judge the path to a peer whose netd answers.
//! - `inquiry` judges the tasks of a peer whose netd does not.
//! - `own_view` detects that this node misses the cluster's changes.
//!
//! `sparing` keeps a service's last backends in use, and `problems` words the verdicts for users.

mod evidence;
mod flaps;
mod inquiry;
mod judge;
mod own_view;
mod pair;
mod problems;
mod sparing;
#[cfg(test)]
mod tests;

pub use evidence::{KnockResult, KnockTarget, ProbeOutcome, RunnerReport, TunnelDelivery, Vitals};
pub(crate) use inquiry::MYSQL_PORT;
pub use judge::{Judge, Observed, OwnState, Question, TICK};
pub use problems::{own_problems, problems_of, reason_not_to_serve, undeclared_nat};
pub(crate) use sparing::spare_last_backends;

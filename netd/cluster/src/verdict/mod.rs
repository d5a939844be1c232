//! Detects nodes that are only half alive (docs/design/verdicts.md).
//!
//! Gossip knows only whether a node's netd and its host answer. The node's tunnel may still drop packets, or its
//! tasks may be gone. Each node therefore probes its peers, and forms a *verdict* on each, which load balancing,
//! DNS and placement follow. [`Judge`] joins these modules:
//!
//! - `schedule` decides which peers get a question, and `peer` has one record for each, with its verdict.
//! - `pair` and `flaps` judge the path to a peer whose netd answers.
//! - `inquiry` judges the tasks of a peer whose netd does not.
//! - `own_vitals` judges this node, and `own_view` detects that it misses the cluster's changes.
//!
//! `sparing` keeps a service's last backends in use, and `problems` words the verdicts for users.

mod evidence;
mod flaps;
mod inquiry;
mod judge;
mod observed;
mod own_view;
mod own_vitals;
mod pair;
mod peer;
mod problems;
mod schedule;
mod sparing;
#[cfg(test)]
mod tests;

pub use evidence::{KnockResult, KnockTarget, ProbeOutcome, RunnerReport, TunnelDelivery, Vitals};
pub(crate) use inquiry::MYSQL_PORT;
pub use judge::{Judge, TICK};
pub use observed::{Observed, OwnState};
pub use problems::{own_problems, problems_of, reason_not_to_serve, undeclared_nat};
pub use schedule::Question;
pub(crate) use sparing::spare_last_backends;

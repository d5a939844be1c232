//! Detects nodes that are only half alive.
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
//! Until an inquiry has a result, its node stays *suspected* ([`crate::facts::Facts::suspected`]).
//! `sparing` keeps a service's last backends in use, and `problems` words the verdicts for users.
//!
//! A node judges only from its own observations, and from what each peer says about itself. Every answer repeats a
//! random number that only the asked node has got. All time limits grow with the peer's distance and this node's
//! lateness, like those of the failure detector.
//!
//! # A probe
//!
//! 1. The node sends a sealed probe to the peer's gossip port.
//! 2. The peer sends a small datagram and one of full size from its tunnel's address to the node's tunnel port. VXLAN
//!    drops them, but a raw socket sees them behind the firewall. That socket is open only during a probe, because it
//!    costs a clone of each datagram. With encryption, WireGuard's probes replace this step.
//! 3. The peer replies with its *vitals*: its revision, its manager, its conditions, and what it receives from this
//!    node. So both ends avoid a tunnel that works in one direction only.
//! 4. Without a reply, the node repeats the probe over TCP. If the peer's kernel accepts the connection and its netd
//!    stays silent, the peer is starved, and no loss is counted.
//!
//! # Conditions
//!
//! A node reports these faults about itself, and announces each change of them to the managers:
//!
//! - Its *view is stale* if it stays behind a peer without progress, or has no manager while a peer has one. A confined
//!   worker does not count as such a peer.
//! - It is *isolated* if its tunnel is cut to every peer that answers probes. These must be two or more, and one of
//!   them must not be confined.
//! - Its *runner is silent* if netd-run has missed ten heartbeats, or has tasks here and no connection for 10 s.
//! - Its *engine is silent* if three pings of Docker in a row have failed, after one had succeeded.
//! - It *runs nothing* if the runner or the engine is silent, and no task's namespace has a process.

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
pub use inquiry::MYSQL_PORT;
pub use judge::{Findings, Judge, TICK};
pub use observed::{Observed, OwnState};
pub use problems::{own_problems, problems_of, reason_not_to_serve, undeclared_nat};
pub use schedule::Question;
pub(crate) use sparing::spare_last_backends;

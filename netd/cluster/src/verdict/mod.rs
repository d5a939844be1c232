//! Decides from evidence whether each node serves (docs/design/verdicts.md).
//!
//! Gossip only knows whether a node's netd and its host answer. [`Judge`] asks further: `pair` probes a node whose netd
//! answers, `inquiry` asks about the tasks of one whose netd does not, and `own_view` finds this node's view stale.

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

pub use evidence::{Carriage, Knock, KnockTarget, ProbeOutcome, Testimony, Vitals};
pub(crate) use inquiry::NEVER_KNOCKED;
pub use judge::{Judge, Observed, OwnState, Question, TICK};
pub use problems::{own_problems, problems_of, undeclared_nat};
pub(crate) use sparing::spare_last_backends;

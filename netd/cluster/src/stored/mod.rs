//! What netd must remember of its past, so that the data of every release opens.
//!
//! A clean stop writes no snapshot, so a manager may replay a log of any age, and it must reach the state that the
//! log's authors reached. Beside the gate in `upgrade`, only this module asks which format a cluster has.
//!
//! | module | has |
//! |---|---|
//! | [`codec`] | the encodings of log entries and of snapshots |
//! | `rules` | a flag for each behaviour of `State::apply` that depends on the format |
//! | `raised_limits` | the limits that were lower in older formats |
//! | `requirements` | the first format of each command |
//! | [`finish`] | the change that raises an old state to format 6 |
//! | [`original_syntax`] | the values that release 0.2 refuses |
//!
//! The state machine reads this module, so nothing here may import `state`.

pub mod codec;
pub mod finish;
pub mod original_syntax;
mod raised_limits;
pub(crate) mod requirements;
mod rules;

pub use raised_limits::RaisedLimits;
pub(crate) use rules::{Rules, with_legacy_behaviour};

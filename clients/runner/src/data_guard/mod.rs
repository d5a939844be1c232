//! The last check before a task starts on a named volume or a bind: may it write there now?
//!
//! Two servers on one database's files destroy it, and their lock files do not help across PID namespaces. Every
//! client's changes end in a start by netd-run, so the check is here. [`rules`] decides, from the tasks of this node and
//! from what [`inspect`] has found out about them. docs/design/data-guard.md has the whole design.

mod inspect;
mod rules;
mod source;
#[cfg(test)]
mod tests;

pub(crate) use inspect::{Inspection, inspect};
pub(crate) use rules::{Conflict, Questions, Stage, Writer, find_conflict, list_questions};

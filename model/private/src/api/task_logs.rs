//! The API response with the output of tasks.
//!
//! This is a copy of the frozen type in `released_model`, extended by [`Logs::without_log`].

use released_model::api::{LogCursor, LogLine};
use serde::{Deserialize, Serialize};

use crate::reasons::v0_4;

/// A piece of the output of some tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Logs {
    /// Lines. Those of one task are in order; lines of different tasks are not sorted.
    pub lines: Vec<LogLine>,
    /// Position to send as `after` in the next request.
    pub after: LogCursor,
    /// Whether more output is available already.
    pub more: bool,
    /// Tasks whose logs cannot be read, each with the reason.
    pub problems: Vec<String>,
    /// Those of `problems` that only say that a task has no log yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.5")))]
    pub without_log: Vec<String>,
}

impl Logs {
    /// Removes the problems that only say that a task has no log yet.
    pub fn ignore_tasks_without_log(&mut self) {
        let mut without_log = std::mem::take(&mut self.without_log);
        without_log.sort();

        // Nodes of release 0.4 do not fill in `without_log`, so their messages are recognised by the text.
        self.problems
            .retain(|problem| without_log.binary_search(problem).is_err() && !v0_4::is_missing_log(problem));
    }
}

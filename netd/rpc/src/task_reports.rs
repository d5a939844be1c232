//! Task states and log lines, as nodes report them to managers. A *slot* is one replica of a service, and a *task* is
//! one run of its container.

use std::collections::BTreeMap;

use model::{
    EndpointId,
    api::{LogPosition, TaskState, TaskStatus},
};
use serde::{Deserialize, Serialize};

/// The start position of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFrom {
    /// The oldest retained line.
    Start,
    /// This many lines before the end.
    Tail(u64),
    /// Where an earlier piece ended.
    At(LogPosition),
}

/// One line of a task's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLine {
    /// When the line was written, in ms since 1970, if known.
    pub at_ms: Option<u64>,
    /// Without the line terminator.
    pub text: String,
}

/// A piece of a log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPart {
    pub lines: Vec<ReadLine>,
    /// Where the next piece begins.
    #[serde(rename = "place")]
    pub position: LogPosition,
    /// More data is already available.
    pub more: bool,
}

/// Ended tasks by slot, the newest first.
pub type PastTasks = BTreeMap<EndpointId, Vec<TaskStatus>>;

/// Whether a report may follow the slot's previous one: a valid transition, or a new task.
pub fn follows(before: &TaskStatus, next: &TaskStatus) -> bool {
    let same_task = before.restarts == next.restarts && [0, before.generation].contains(&next.generation);
    if !same_task {
        return true;
    }

    let starts_again = before.state.is_end() && next.state < TaskState::Running;
    let resumes = (before.state, next.state) == (TaskState::Shutdown, TaskState::Running);
    starts_again || resumes || before.state == next.state || before.state.may_become(next.state)
}

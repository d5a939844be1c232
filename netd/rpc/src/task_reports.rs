//! Task states and log lines, as nodes report them to managers.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use model::{
    EndpointId,
    api::{LogPosition, TaskStatus},
};
use serde::{Deserialize, Serialize};

/// From where a log is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFrom {
    /// Its beginning, as far as it is kept.
    Start,
    /// So many lines before its end.
    Tail(u64),
    /// Where an earlier piece ended.
    At(LogPosition),
}

/// A line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLine {
    /// When it was written, ms since 1970; none: not known.
    pub at_ms: Option<u64>,
    /// Without its end.
    pub text: String,
}

/// A piece of a log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPart {
    /// Lines.
    pub lines: Vec<ReadLine>,
    /// Where the next piece begins.
    pub place: LogPosition,
    /// There is more by now.
    pub more: bool,
}

/// Ended tasks by slot, the newest first.
pub type PastTasks = BTreeMap<EndpointId, Vec<TaskStatus>>;

/// Whether a report makes sense after the last one of the same slot: the same task goes on as it may, or another one has
/// begun.
pub fn follows(before: &TaskStatus, next: &TaskStatus) -> bool {
    let same = before.restarts == next.restarts;
    let begins = before.state.is_end() && next.state < model::api::TaskState::Running;
    !same || begins || before.state == next.state || before.state.may_become(next.state)
}

/// Seconds since 1970.
pub fn unix_s() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

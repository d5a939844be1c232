//! The question whether a node could start a service's tasks, and its runner's answer.

use super::Payload;
use crate::spec::{Limits, RunSpec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The parts of a specification that depend on the node. Templates are not expanded.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskCheck {
    /// The content of `run.registry_secret`.
    pub registry_auth: Option<Payload>,
    pub command: Vec<String>,
    /// Only `PATH`, since the node may never get a task.
    pub env: BTreeMap<String, String>,
    /// Leaves the image unchecked and unpinned.
    pub skip_image: bool,
    pub run: Box<RunSpec>,
    pub limits: Limits,
}

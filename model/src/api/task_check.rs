//! The question whether a node could start a service's tasks, and its runner's answer.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Payload;
use crate::spec::{Limits, RunSpec};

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
    /// Asks for the image's platforms. A node of another platform then does not pull the image.
    pub wants_platforms: bool,
    /// Asks only whether the node's Docker engine, if one answers, reaches netd's runtime.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub engine_only: bool,
    pub run: Box<RunSpec>,
    pub limits: Limits,
}

/// A runner's answer to a [`TaskCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckAnswer {
    #[serde(flatten)]
    pub verdict: CheckVerdict,
    /// The platforms that the registry lists for the image; empty: unknown.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub platforms: BTreeSet<String>,
}

impl From<CheckVerdict> for CheckAnswer {
    fn from(verdict: CheckVerdict) -> CheckAnswer {
        let platforms = BTreeSet::new();
        CheckAnswer { verdict, platforms }
    }
}

/// Whether the node could start the tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub enum CheckVerdict {
    Fits {
        /// The image with its digest, to store in place of the given one.
        image: Option<String>,
    },
    Refused {
        /// May end with a hint, as [`crate::hint::inline`] writes it.
        why: String,
    },
    /// The runner cannot tell now. This refuses nothing.
    Unknown,
}

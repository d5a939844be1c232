//! The identity and history of tasks that have an image. Each start in a slot is a run.

use super::TaskStatus;
use crate::{
    ids::{EndpointId, Name, NodeId},
    spec::{Mode, ServiceSpec},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, net::IpAddr};

/// One start of a container in a slot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TaskRun {
    /// Id of the run, 25 characters of `a-z0-9`. The runner chooses it.
    pub id: String,
    /// `ids.service` of its assignment.
    pub service_id: String,
    /// Image of the container.
    pub image: String,
    /// Docker's id of the container; empty until it has started.
    pub container_id: String,
    /// Exit status of the container; null: not ended, or unknown.
    pub exit_code: Option<i32>,
    /// Time when the runner began the run, in milliseconds since 1970 by the node's clock.
    pub created_ms: u64,
    /// Time when the run entered its stage, likewise.
    pub updated_ms: u64,
    /// Whether the runner is draining or stopping it.
    pub stopping: bool,
    /// Its addresses by network. netd fills them in.
    pub addresses: BTreeMap<Name, Vec<IpAddr>>,
}

/// The ids that name and label a task's containers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskIds {
    /// `meta.id` of the service.
    pub service: String,
    /// `meta.id` of the node.
    pub node: String,
    /// Value of the template `{{.Task.Slot}}`: a number, or the node's id for a global service.
    pub slot: String,
}

impl TaskIds {
    /// Stands for the id of the run in an assignment's environment, host name and mounts. The runner replaces it.
    pub const RUN_PLACEHOLDER: &str = "{{.Task.ID}}";

    /// A slot as Swarm counts it: from 0 in a job, and always 0 in a global service.
    pub fn swarm_slot(spec: &ServiceSpec, slot: u32) -> u32 {
        match spec.mode {
            Mode::Global => 0,
            Mode::Replicated => slot.saturating_sub(u32::from(spec.job.is_some())),
        }
    }
}

/// The runs of a slot on one node, for a service with an image. Its key in a watch is `ID@NODE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskHistory {
    /// Id of the task, `SERVICE.SLOT`.
    pub id: EndpointId,
    /// `meta.id` of its service.
    pub service_id: String,
    /// Slot of the service.
    pub slot: u32,
    /// Id of the node.
    pub node: NodeId,
    /// Whether the slot should run on that node. The first of `runs` is then the current one.
    pub desired: bool,
    /// The last status of each run, the newest first.
    pub runs: Vec<TaskStatus>,
}

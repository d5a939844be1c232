//! The identity and history of tasks that have an image. Each start in a slot is a run.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::{
    ids::{Name, NodeId},
    intent::SlotSet,
    spec::{Mode, ServiceSpec},
};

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
    /// For an additional task of a start-first update: the slot that it stands in for. netd fills it in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stands_for: Option<u32>,
    /// Whether it has been running and healthy at some time; null: not reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub came_up: Option<bool>,
    /// The attributes that the options of its log driver add to each line.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub log_attributes: BTreeMap<String, String>,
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

    /// Like [`TaskIds::RUN_PLACEHOLDER`], for the character at `index` of the id: `{{.Task.ID 0}}`.
    pub fn run_character_placeholder(index: usize) -> String {
        format!("{{{{.Task.ID {index}}}}}")
    }

    /// Replaces the placeholders in `text` with the id of a run.
    pub fn insert_run(text: &str, id: &str) -> String {
        let whole = text.replace(Self::RUN_PLACEHOLDER, id);
        if !whole.contains("{{") {
            return whole;
        }
        id.chars().enumerate().fold(whole, |text, (index, character)| {
            text.replace(&Self::run_character_placeholder(index), &character.to_string())
        })
    }

    /// A slot as Swarm counts it: from 0 in a job, and always 0 in a global service.
    pub fn swarm_slot(spec: &ServiceSpec, slot: u32) -> u32 {
        let slot = crate::intent::SlotSet::stands_for(slot).unwrap_or(slot);
        match spec.mode {
            Mode::Global => 0,
            Mode::Replicated => slot.saturating_sub(u32::from(spec.job.is_some())),
        }
    }
}

/// The slots of a job, or of another service, that have ended for good. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobInfo {
    /// Generation of the service. Each one runs all slots anew.
    pub generation: u64,
    /// Slots that have succeeded.
    pub completed: SlotSet,
    /// Slots that the restart policy has given up.
    pub failed: SlotSet,
    /// The highest 1,000 of those slots, by node.
    pub ran_on: BTreeMap<NodeId, SlotSet>,
}

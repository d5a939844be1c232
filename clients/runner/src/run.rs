//! A *run* is one start of a task's container, with an id of its own.
//!
//! A netd task keeps its id across restarts, whereas Swarm creates a new task each time. A run is what Docker's
//! tools see as a Swarm task, so it has Swarm's form of id, container name and labels.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
};

use model::api::{Assignment, TaskIds, TaskRun, TaskState};
use netd_util::clock::unix_ms;
use serde::{Deserialize, Serialize};

/// Swarm's ids have 25 digits in base 36.
const ID_LENGTH: usize = 25;
const ID_RADIX: u32 = 36;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) details: TaskRun,
    state: TaskState,
    /// Its generic resources by kind: names, or one number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) resources: BTreeMap<String, Vec<String>>,
}

impl Run {
    /// Creates a run with a random id. Returns `None` for a task without an image.
    pub(crate) fn begin(task: &Assignment) -> Option<Run> {
        let details = TaskRun {
            image: task.run.image.clone()?,
            id: random_id(),
            service_id: task.ids.clone().unwrap_or_default().service,
            created_ms: unix_ms(),
            ..TaskRun::default()
        };
        Some(Run {
            details,
            state: TaskState::New,
            resources: BTreeMap::new(),
        })
    }

    /// Records the task's state, and the time if it has changed.
    pub(crate) fn enter_state(&mut self, state: TaskState) {
        if std::mem::replace(&mut self.state, state) != state {
            self.details.updated_ms = unix_ms();
        }
    }

    /// Returns `SERVICE.SLOT.ID`, the name by which tools recognise the container of a Swarm task.
    pub(crate) fn container_name(&self, task: &Assignment) -> String {
        let slot = task.ids.clone().unwrap_or_default().slot;
        format!("{}.{slot}.{}", service_name(task), self.details.id)
    }

    /// Puts the id into the task's templates, and adds Swarm's labels and variables, and the chosen GPUs.
    pub(crate) fn apply_to(&self, task: &mut Assignment) {
        self.add_labels(task);
        self.expand_templates(task);
        self.assign_resources(task);
    }

    fn add_labels(&self, task: &mut Assignment) {
        let ids = task.ids.clone().unwrap_or_default();
        let labels = [
            ("node.id", ids.node.clone()),
            ("service.id", ids.service.clone()),
            ("service.name", service_name(task).to_owned()),
            ("task", String::new()),
            ("task.id", self.details.id.clone()),
            ("task.name", self.container_name(task)),
        ];
        let labels = labels.map(|(key, value)| (format!("com.docker.swarm.{key}"), value));
        task.run.container_labels.extend(labels);
    }

    fn expand_templates(&self, task: &mut Assignment) {
        let mount_texts = task.run.mounts.iter_mut().flat_map(|mount| {
            let options = mount.labels.values_mut().chain(mount.driver_options.values_mut());
            options.chain([&mut mount.source, &mut mount.target])
        });
        for text in task.env.values_mut().chain(&mut task.hostname).chain(mount_texts) {
            *text = TaskIds::insert_run(text, &self.details.id);
        }
    }

    fn assign_resources(&self, task: &mut Assignment) {
        for (kind, values) in &self.resources {
            let name = format!("DOCKER_RESOURCE_{}", kind.to_uppercase());
            task.env.insert(name, values.join(","));
        }

        // Each request for a number of GPUs gets the next ones of those that this run has reserved.
        let gpus = task.details.gpu_kind.as_ref().and_then(|kind| self.resources.get(kind));
        let mut gpus = gpus.into_iter().flatten().cloned();
        for request in &mut task.details.host_access.gpus {
            request
                .ids
                .extend(gpus.by_ref().take(request.count.unwrap_or(0).into()));
        }
    }
}

fn random_id() -> String {
    let random = RandomState::new();
    let digits = (0..ID_LENGTH).map(|position| random.hash_one(position) % u64::from(ID_RADIX));
    digits
        .filter_map(|digit| char::from_digit(digit as u32, ID_RADIX))
        .collect()
}

/// Returns the service's name as its user has spelled it.
fn service_name(task: &Assignment) -> &str {
    task.details.spelling.as_deref().unwrap_or(task.service.as_str())
}

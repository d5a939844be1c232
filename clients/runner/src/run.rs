//! The identity of one start of a container.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
};

use model::api::{Assignment, TaskIds, TaskRun, TaskState};
use netd_util::clock::unix_ms;
use serde::{Deserialize, Serialize};

const ID_LENGTH: usize = 25;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) details: TaskRun,
    state: TaskState,
    /// Its generic resources by kind: names, or one number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) resources: BTreeMap<String, Vec<String>>,
}

impl Run {
    /// `None` for a process.
    pub(crate) fn begin(task: &Assignment) -> Option<Run> {
        let random = RandomState::new();
        let digit = |at| char::from_digit((random.hash_one(at) % 36) as u32, 36);
        let details = TaskRun {
            image: task.run.image.clone()?,
            id: (0..ID_LENGTH).filter_map(digit).collect(),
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

    pub(crate) fn enter(&mut self, state: TaskState) {
        if std::mem::replace(&mut self.state, state) != state {
            self.details.updated_ms = unix_ms();
        }
    }

    /// Swarm's form, by which tools recognise a task.
    pub(crate) fn container_name(&self, task: &Assignment) -> String {
        let slot = task.ids.clone().unwrap_or_default().slot;
        format!("{}.{slot}.{}", service_name(task), self.details.id)
    }

    /// Puts the id into the task's templates, and adds Swarm's labels and variables, and the chosen GPUs.
    pub(crate) fn complete(&self, task: &mut Assignment) {
        let (id, ids) = (&self.details.id, task.ids.clone().unwrap_or_default());
        let labels = [
            ("node.id", ids.node.clone()),
            ("service.id", ids.service.clone()),
            ("service.name", service_name(task).to_owned()),
            ("task", String::new()),
            ("task.id", id.clone()),
            ("task.name", self.container_name(task)),
        ];
        let labels = labels.map(|(key, value)| (format!("com.docker.swarm.{key}"), value));
        task.run.container_labels.extend(labels);
        let of_mounts = task.run.mounts.iter_mut().flat_map(|mount| {
            let options = mount.labels.values_mut().chain(mount.driver_options.values_mut());
            options.chain([&mut mount.source, &mut mount.target])
        });
        for text in task.env.values_mut().chain(&mut task.hostname).chain(of_mounts) {
            *text = TaskIds::insert_run(text, id);
        }
        for (kind, values) in &self.resources {
            let name = format!("DOCKER_RESOURCE_{}", kind.to_uppercase());
            task.env.insert(name, values.join(","));
        }
        let gpus = task.details.gpu_kind.as_ref().and_then(|kind| self.resources.get(kind));
        let mut gpus = gpus.into_iter().flatten().cloned();
        for request in &mut task.details.host_access.gpus {
            request
                .ids
                .extend(gpus.by_ref().take(request.count.unwrap_or(0).into()));
        }
    }
}

fn service_name(task: &Assignment) -> &str {
    task.details.spelling.as_deref().unwrap_or(task.service.as_str())
}

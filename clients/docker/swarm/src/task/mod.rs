//! Swarm's tasks, derived from netd's slots and their runs.

mod json;
mod query;
mod removed;
mod status;
#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    Map, NodeId,
    api::{JobInfo, NetworkInfo, NodeHealth, NodeInfo, ServiceInfo, TaskHistory, TaskState, TaskStatus},
    spec::Mode,
};
use serde_json::{Value, json};

pub use query::FILTERS;
pub use removed::RemovedService;
pub use status::Task;

/// Most listed tasks of a service that wait for a node.
const MAX_PENDING: usize = 10_000;
/// Most listed slots of a job that have ended.
const MAX_ENDED: usize = 100_000;

/// The objects of netd's watches, by their keys.
#[derive(Debug, Clone, Copy)]
pub struct Tasks<'a> {
    pub services: &'a Map<String, ServiceInfo>,
    /// Keys of `services` by id. It may lack some, which are then searched for.
    pub service_names: &'a Map<String, String>,
    pub nodes: &'a Map<String, NodeInfo>,
    pub networks: &'a Map<String, NetworkInfo>,
    pub histories: &'a Map<String, TaskHistory>,
    pub jobs: &'a Map<String, JobInfo>,
}

impl<'a> Tasks<'a> {
    /// A service's `ServiceStatus`. It costs only that service's tasks.
    pub fn service_status(self, info: &'a ServiceInfo) -> Value {
        let spec = &info.service.spec;
        let running = self.reported(info).filter(|task| task.state() == "running").count();
        let desired = match spec.mode {
            Mode::Global => json!(self.reported(info).filter(|task| task.current).count()),
            Mode::Replicated => json!(
                spec.job
                    .and_then(|job| job.max_concurrent)
                    .map_or(spec.replicas, u32::from)
            ),
        };
        let completed = self.job(info).map_or(0, |job| job.completed.len());
        json!({"RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": completed})
    }

    /// The nodes that a service's tasks refer to, known or not.
    pub fn nodes_of(self, info: &ServiceInfo) -> BTreeSet<NodeId> {
        let ended = self.job(info).into_iter().flat_map(|job| job.ran_on.keys().copied());
        self.histories_of(info)
            .map(|history| history.node)
            .chain(ended)
            .collect()
    }

    /// The tasks that Swarm would list: it forgets the slots that scaling has removed.
    fn listed(self, info: &'a ServiceInfo) -> Vec<Task<'a>> {
        let (mut tasks, spec) = (self.all(info), &info.service.spec);
        if spec.mode == Mode::Replicated && spec.job.is_none() {
            let slots: BTreeSet<u32> = tasks.iter().filter(|task| task.current).map(|task| task.slot).collect();
            let ended = |slot| {
                self.job(info)
                    .is_some_and(|ends| ends.completed.contains(slot) || ends.failed.contains(slot))
            };
            tasks.retain(|task| slots.contains(&task.listed_slot()) || ended(task.listed_slot()));
            self.limit_history(info, &mut tasks);
        }
        tasks
    }

    /// Each node keeps the whole limit for a slot. Swarm counts all nodes together.
    fn limit_history(self, info: &'a ServiceInfo, tasks: &mut Vec<Task<'a>>) {
        let Some(limit) = self
            .histories_of(info)
            .map(|history| history.limit)
            .filter(|limit| *limit > 0)
            .max()
        else {
            return;
        };
        let begun = |task: &Task<'a>| task.run().map(|run| run.created_ms);
        tasks.sort_by_key(|task| (task.listed_slot(), !task.current, Reverse(begun(task))));
        let mut counts = BTreeMap::<u32, u32>::new();
        tasks.retain(|task| {
            let count = counts.entry(task.listed_slot()).or_default();
            *count += 1;
            *count <= limit || !task.status.state.is_end()
        });
    }

    fn all(self, info: &'a ServiceInfo) -> Vec<Task<'a>> {
        let mut tasks: Vec<_> = self.reported(info).collect();
        tasks.extend(self.unreported_ends(info, &tasks));
        tasks.extend(self.pending(info, &tasks));
        tasks
    }

    fn histories_of(self, info: &ServiceInfo) -> impl Iterator<Item = &'a TaskHistory> + use<'a> {
        let prefix = format!("{}.", info.name);
        let histories = self.histories.after(Some(prefix.clone()));
        let histories = histories.take_while(move |(key, _)| key.starts_with(&prefix));
        histories.map(|(_, history)| history)
    }

    fn reported(self, info: &'a ServiceInfo) -> impl Iterator<Item = Task<'a>> {
        self.histories_of(info)
            .flat_map(move |history| self.runs(info, history))
    }

    fn runs(self, info: &'a ServiceInfo, history: &'a TaskHistory) -> impl Iterator<Item = Task<'a>> {
        let node = self.node(history.node);
        let known = node.is_some() && history.service_id == info.meta.id;
        // As in netd's balancing, a service keeps its doubted tasks while it has no others.
        let lost = self.is_down(history.node) && info.service.spec.job.is_none() && self.runs_on_live_node(info);
        let runs = history.runs.iter().filter(move |_| known).enumerate();
        runs.map(move |(at, status)| Task {
            service: info,
            slot: history.slot,
            node,
            status: history.with_reason(status),
            current: history.desired && at == 0 && failed_for(info, status).is_none(),
            lost,
            left_behind: None,
        })
    }

    fn is_down(self, node: NodeId) -> bool {
        self.node(node).is_none_or(|node| node.health == NodeHealth::Down)
    }

    fn runs_on_live_node(self, info: &ServiceInfo) -> bool {
        self.histories_of(info).any(|history| {
            let runs = history.runs.first().is_some_and(|run| run.state == TaskState::Running);
            history.desired && runs && !self.is_down(history.node)
        })
    }

    /// The log knows all ends of a job; nodes report only their newest.
    fn unreported_ends(self, info: &'a ServiceInfo, reported: &[Task<'a>]) -> Vec<Task<'a>> {
        let Some(job) = self.job(info) else {
            return Vec::new();
        };
        // A lasting service keeps its ends when only the rules for running tasks change.
        let lasting = info.service.spec.job.is_none();
        let known = reported
            .iter()
            .filter(|task| lasting || task.generation() == job.generation);
        let known = known
            .filter(|task| task.current || task.status.state == TaskState::Complete || job.failed.contains(task.slot));
        let known: BTreeSet<u32> = known.map(|task| task.slot).collect();
        let ended = job.completed.iter().chain(job.failed.iter()).take(MAX_ENDED);
        ended
            .filter(|slot| !known.contains(slot))
            .map(|slot| self.job_end(info, job, slot))
            .collect()
    }

    fn job_end(self, info: &'a ServiceInfo, job: &JobInfo, slot: u32) -> Task<'a> {
        let ran_on = job.ran_on.iter().find(|(_, slots)| slots.contains(slot));
        let state = if job.failed.contains(slot) {
            TaskState::Failed
        } else {
            TaskState::Complete
        };
        Task {
            service: info,
            slot,
            node: ran_on.and_then(|(node, _)| self.node(*node)),
            status: Cow::Owned(TaskStatus::of(state)),
            current: false,
            lost: false,
            left_behind: None,
        }
    }

    /// The lowest free slots stand for the tasks without a node.
    fn pending(self, info: &'a ServiceInfo, known: &[Task<'a>]) -> Vec<Task<'a>> {
        let (spec, job) = (&info.service.spec, self.job(info));
        if spec.mode == Mode::Global {
            return Vec::new();
        }
        let ended = |slot: u32| job.is_some_and(|job| job.completed.contains(slot) || job.failed.contains(slot));
        let placed = known.iter().filter(|task| task.current && !ended(task.slot));
        let placed: BTreeSet<u32> = placed.map(|task| task.slot).collect();
        let left = spec
            .replicas
            .saturating_sub(job.map_or(0, |job| job.completed.len() + job.failed.len()));
        let wanted = left.min(spec.job.and_then(|job| job.max_concurrent).map_or(u32::MAX, u32::from));
        let missing = (wanted as usize).saturating_sub(placed.len()).min(MAX_PENDING);
        let free = (1..=spec.replicas).filter(|slot| !placed.contains(slot) && !ended(*slot));
        let task = |slot| Task {
            service: info,
            slot,
            node: None,
            status: Cow::Owned(TaskStatus::of(TaskState::New)),
            current: true,
            lost: false,
            left_behind: None,
        };
        free.take(missing).map(task).collect()
    }

    fn job(self, info: &ServiceInfo) -> Option<&'a JobInfo> {
        self.jobs
            .get(info.name.as_str())
            .filter(|job| job.generation == info.service.generation)
    }

    fn node(self, id: NodeId) -> Option<&'a NodeInfo> {
        self.nodes.get(&id.0.to_string())
    }
}

/// The slot that a failed additional task of a start-first update stood in for. Swarm lists the failure there.
fn failed_for(info: &ServiceInfo, status: &TaskStatus) -> Option<u32> {
    let counts = status.state.is_failure() && info.service.spec.mode == Mode::Replicated;
    status.run.as_ref()?.stands_for.filter(|_| counts)
}

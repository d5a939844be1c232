//! Derives Swarm's tasks from netd's state, which has no object for a task.
//!
//! A service has numbered *slots*, one for each replica. Each start of a slot's container is a *run*, and a node
//! reports the recent runs of each slot as a [`TaskHistory`], newest first. The tasks of a service are:
//!
//! - one for each reported run;
//! - one for each slot that has ended for good ([`JobInfo`]), but that no node reports any longer;
//! - a pending one for each replica that has no node yet, and one for all the nodes that lack a global service's task.
//!
//! `query` selects tasks, `status` maps their states, `json` renders them, and `removed` covers removed services.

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

/// The maximum number of pending tasks that are listed for a service.
const MAX_PENDING: usize = 10_000;
/// The maximum number of ended slots that are listed for a job.
const MAX_ENDED: usize = 100_000;

/// The state from which tasks are derived. Each map has the keys of netd's watch for that kind of object.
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
    /// Renders a service's `ServiceStatus`, in time proportional to that service's tasks.
    pub fn service_status(self, info: &'a ServiceInfo) -> Value {
        let spec = &info.service.spec;
        let running = self
            .reported_tasks(info)
            .filter(|task| task.state() == "running")
            .count();
        let desired = match spec.mode {
            Mode::Global => {
                let placed = self.reported_tasks(info).filter(|task| task.current).count();
                json!(placed + usize::from(lacks_global_task(info, placed)))
            }
            Mode::Replicated => json!(
                spec.job
                    .and_then(|job| job.max_concurrent)
                    .map_or(spec.replicas, u32::from)
            ),
        };
        let completed = self.job(info).map_or(0, |job| job.completed.len());
        json!({"RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": completed})
    }

    /// Returns the nodes that a service's tasks refer to, including unknown ones.
    pub fn nodes_of(self, info: &ServiceInfo) -> BTreeSet<NodeId> {
        let ended = self.job(info).into_iter().flat_map(|job| job.ran_on.keys().copied());
        self.histories_of(info)
            .map(|history| history.node)
            .chain(ended)
            .collect()
    }

    /// Returns the tasks that Swarm would list. Swarm forgets the slots that scaling has removed.
    fn listed_tasks(self, info: &'a ServiceInfo) -> Vec<Task<'a>> {
        let spec = &info.service.spec;
        let mut tasks = self.all_tasks(info);
        if spec.mode == Mode::Replicated && spec.job.is_none() {
            let slots: BTreeSet<u32> = tasks.iter().filter(|task| task.current).map(|task| task.slot).collect();
            let job = self.job(info);
            tasks.retain(|task| slots.contains(&task.listed_slot()) || has_ended(job, task.listed_slot()));
            self.limit_history(info, &mut tasks);
        }
        tasks
    }

    /// Drops each slot's oldest ended tasks beyond the history limit.
    ///
    /// Each node applies the limit to its own runs of a slot, whereas Swarm counts all nodes together.
    fn limit_history(self, info: &'a ServiceInfo, tasks: &mut Vec<Task<'a>>) {
        let Some(limit) = self
            .histories_of(info)
            .map(|history| history.limit)
            .filter(|limit| *limit > 0)
            .max()
        else {
            return;
        };

        let created_ms = |task: &Task<'a>| task.run().map(|run| run.created_ms);
        tasks.sort_by_key(|task| (task.listed_slot(), !task.current, Reverse(created_ms(task))));
        let mut counts = BTreeMap::<u32, u32>::new();
        tasks.retain(|task| {
            let count = counts.entry(task.listed_slot()).or_default();
            *count += 1;
            *count <= limit || !task.status.state.is_end()
        });
    }

    fn all_tasks(self, info: &'a ServiceInfo) -> Vec<Task<'a>> {
        let mut tasks: Vec<_> = self.reported_tasks(info).collect();
        tasks.extend(self.unreported_ends(info, &tasks));
        tasks.extend(self.pending_tasks(info, &tasks));
        tasks
    }

    /// Returns a service's histories, which are adjacent in the map because their keys start with its name.
    fn histories_of(self, info: &ServiceInfo) -> impl Iterator<Item = &'a TaskHistory> + use<'a> {
        let prefix = format!("{}.", info.name);
        let histories = self.histories.after(Some(prefix.clone()));
        let histories = histories.take_while(move |(key, _)| key.starts_with(&prefix));
        histories.map(|(_, history)| history)
    }

    fn reported_tasks(self, info: &'a ServiceInfo) -> impl Iterator<Item = Task<'a>> {
        self.histories_of(info)
            .flat_map(move |history| self.runs(info, history))
    }

    /// Returns a task for each run, or none if the node is unknown or the history is of an older service of this name.
    fn runs(self, info: &'a ServiceInfo, history: &'a TaskHistory) -> impl Iterator<Item = Task<'a>> {
        let node = self.node(history.node);
        let is_known = node.is_some() && history.service_id == info.meta.id;
        let runs = if is_known { &history.runs[..] } else { &[] };
        // netd keeps balancing to the tasks on a dead node while their service has no others. Likewise, they count as
        // lost only once the service runs elsewhere.
        let lost = self.is_down(history.node) && info.service.spec.job.is_none() && self.runs_on_live_node(info);

        runs.iter().enumerate().map(move |(index, status)| Task {
            service: info,
            slot: history.slot,
            node,
            status: history.with_reason(status),
            current: history.desired && index == 0 && replaced_slot(info, status).is_none(),
            lost,
            left_behind: None,
        })
    }

    fn is_down(self, node: NodeId) -> bool {
        self.node(node).is_none_or(|node| node.health == NodeHealth::Down)
    }

    fn runs_on_live_node(self, info: &ServiceInfo) -> bool {
        self.histories_of(info).any(|history| {
            let is_running = history.runs.first().is_some_and(|run| run.state == TaskState::Running);
            history.desired && is_running && !self.is_down(history.node)
        })
    }

    /// Returns tasks for the ended slots that `reported` lacks. The managers know them all; nodes report only
    /// the newest.
    fn unreported_ends(self, info: &'a ServiceInfo, reported: &[Task<'a>]) -> Vec<Task<'a>> {
        let Some(job) = self.job(info) else {
            return Vec::new();
        };

        let known: BTreeSet<u32> = reported
            .iter()
            .filter(|task| represents_slot(task, job))
            .map(|task| task.slot)
            .collect();

        let ended = job.completed.iter().chain(job.failed.iter()).take(MAX_ENDED);
        ended
            .filter(|slot| !known.contains(slot))
            .map(|slot| self.job_end(info, job, slot))
            .collect()
    }

    /// Builds the task of an ended slot from the managers' record alone.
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

    /// Returns a task for each replica that waits for a node. They get the lowest free slot numbers.
    fn pending_tasks(self, info: &'a ServiceInfo, known: &[Task<'a>]) -> Vec<Task<'a>> {
        let spec = &info.service.spec;
        let job = self.job(info);
        let placed: BTreeSet<u32> = known
            .iter()
            .filter(|task| task.current && !has_ended(job, task.slot))
            .map(|task| task.slot)
            .collect();
        let pending = |slot| Task {
            service: info,
            slot,
            node: None,
            status: Cow::Owned(TaskStatus::of(TaskState::New)),
            current: true,
            lost: false,
            left_behind: None,
        };
        if spec.mode == Mode::Global {
            return Vec::from_iter(lacks_global_task(info, placed.len()).then(|| pending(0)));
        }

        let ended = job.map_or(0, |job| job.completed.len() + job.failed.len());
        let unfinished = spec.replicas.saturating_sub(ended);
        let max_concurrent = spec.job.and_then(|job| job.max_concurrent).map_or(u32::MAX, u32::from);
        let wanted = unfinished.min(max_concurrent);
        let missing = (wanted as usize).saturating_sub(placed.len()).min(MAX_PENDING);

        let free_slots = (1..=spec.replicas).filter(|slot| !placed.contains(slot) && !has_ended(job, *slot));
        free_slots.take(missing).map(pending).collect()
    }

    /// Returns the record of the service's ended slots, unless it is from another generation.
    fn job(self, info: &ServiceInfo) -> Option<&'a JobInfo> {
        self.jobs
            .get(info.name.as_str())
            .filter(|job| job.generation == info.service.generation)
    }

    fn node(self, id: NodeId) -> Option<&'a NodeInfo> {
        self.nodes.get(&id.0.to_string())
    }
}

/// Whether a reported task shows its slot's present state, so that none need be built from the record `job`.
fn represents_slot(task: &Task<'_>, job: &JobInfo) -> bool {
    // A job runs anew in each generation. Another service keeps its ended slots when only the rules for running tasks
    // change, so its reports count in any generation.
    let is_job = task.service.service.spec.job.is_some();
    if is_job && task.generation() != job.generation {
        return false;
    }

    // A failed attempt does not represent a slot that has completed later.
    task.current || task.status.state == TaskState::Complete || job.failed.contains(task.slot)
}

/// Whether a global service with `placed` tasks waits for room on a further node. The log does not say on which.
///
/// Constraints that no node meets are a problem too, but such a service wants no task.
fn lacks_global_task(info: &ServiceInfo, placed: usize) -> bool {
    let has_eligible_node = placed > 0 || info.service.spec.placement.constraints.is_empty();
    info.service.problem.is_some() && has_eligible_node
}

fn has_ended(job: Option<&JobInfo>, slot: u32) -> bool {
    job.is_some_and(|job| job.completed.contains(slot) || job.failed.contains(slot))
}

/// For a failed extra task of a start-first update, returns the slot that it was to replace. Swarm lists it there.
fn replaced_slot(info: &ServiceInfo, status: &TaskStatus) -> Option<u32> {
    if !status.state.is_failure() || info.service.spec.mode != Mode::Replicated {
        return None;
    }
    status.run.as_ref()?.stands_for
}

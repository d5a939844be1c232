//! Takes the runners' reports, and knows the state and the runner of each task on this node.
//!
//! A *runner* is the program that starts tasks, usually netd-run. A *slot* is one numbered place of a service,
//! such as `web.1`, in which one task after another runs. The *intent*, the cluster state from the managers,
//! assigns slots to nodes. `handover` passes a slot between runners, `withheld` decides which slots must
//! not start, and `report` lists the tasks for the managers.

mod handover;
mod report;
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use handover::desired_runner;
use model::{
    ApiError, Code, EndpointId, Intent,
    api::{TaskState, TaskStatus},
    intent::{Availability, Service, SlotSet},
    problem::{Cause, Problem},
};
use netd_rpc::task_reports::LogFrom;
use netd_support::{problems::record_result, sync::watch};
pub(crate) use report::TaskReport;
pub use withheld::Withheld;

use crate::{
    ended_jobs::EndedJobs,
    endpoints::LocalEndpoints,
    local_tasks::{LocalTasks, is_placed_on},
    local_view::LocalView,
    older_sharers::{self, OlderSharers},
    row_publisher::RowPublisher,
    runner_presence::{RunnerName, Runners, missing_runner_hint, runner_label},
    task_history_file::{self, History},
    task_logs::LogSource,
};

/// After a write of the history, pause for this multiple of its duration. A crash loses the unwritten changes.
const HISTORY_PAUSE_FACTOR: u32 = 4;
const HISTORY_PAUSE_LIMIT: Duration = Duration::from_secs(1);
/// The pause before a failed write of the history is repeated.
const HISTORY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The file lists every running task, so the pause is at least this long for each.
const HISTORY_PAUSE_PER_TASK: Duration = Duration::from_millis(1);
/// The length of a run's id. A *run* is the part of a status that describes the task's container.
const RUN_ID_LENGTH: usize = 25;
/// Most bytes in the texts of a run, which every report repeats.
const MAX_RUN_TEXT: usize = 1024;

/// This node's tasks and their runners.
pub struct TaskTracker {
    view: LocalView,
    runners: Runners,
    endpoints: Arc<LocalEndpoints>,
    statuses: watch::Sender<LocalTasks>,
    ended_jobs: EndedJobs,
    older_sharers: OlderSharers,
    /// The leader's reason why a switch of encryption waits.
    pub(crate) encryption_wait: watch::Sender<Option<String>>,
}

impl TaskTracker {
    pub(crate) fn new(
        view: LocalView,
        runners: Runners,
        endpoints: Arc<LocalEndpoints>,
        ended_jobs: EndedJobs,
        history: History,
        older_sharers: OlderSharers,
    ) -> Self {
        TaskTracker {
            view,
            runners,
            endpoints,
            statuses: watch::Sender::new(LocalTasks::restored(history)),
            ended_jobs,
            older_sharers,
            encryption_wait: watch::Sender::new(None),
        }
    }

    pub(crate) fn runners(&self) -> &Runners {
        &self.runners
    }

    pub(crate) fn changes(&self) -> watch::Receiver<LocalTasks> {
        self.statuses.subscribe()
    }

    /// Writes the history whenever it has changed.
    pub(crate) async fn keep_history(&self, state_dir: &Path) {
        let mut changes = self.changes();
        let mut saved = History::default();
        while changes.changed().await.is_ok() {
            let started = Instant::now();
            let history = changes.borrow_and_update().history();
            let min_pause = HISTORY_PAUSE_PER_TASK * history.running.len() as u32;
            if history != saved {
                // With `spawn_blocking`, the write could happen after a leaving node has wiped its state.
                let written = tokio::task::block_in_place(|| history.save(state_dir));
                record_result(
                    Cause::Disk,
                    &format!("write {}", task_history_file::FILE),
                    "df -h",
                    &written,
                );
                if written.is_ok() {
                    saved = history;
                } else {
                    changes.mark_changed();
                    tokio::time::sleep(HISTORY_RETRY_INTERVAL).await;
                }
            }

            let pause = (started.elapsed() * HISTORY_PAUSE_FACTOR).max(min_pause);
            tokio::time::sleep(pause.min(HISTORY_PAUSE_LIMIT)).await;
        }
    }

    /// The services that are exempt from the rule which keeps two copies of one program off the same files.
    pub fn older_sharers(&self, intent: &Intent) -> older_sharers::Services {
        self.older_sharers.services(intent)
    }

    /// Resets a status that stems from the slot's former runner, once that runner has let go of the slot.
    fn reset_after_handover(&self, intent: &Intent, id: &EndpointId, status: &mut TaskStatus) {
        let reporter = self.statuses.borrow().runner(id).cloned();
        if status.state != TaskState::Accepted
            && reporter != desired_runner(intent, id)
            && self.slot_holder(id).is_none()
        {
            // The generation tells managers that a new task follows.
            *status = TaskStatus {
                generation: slot_generation(intent, id),
                ..TaskStatus::of(TaskState::Accepted)
            };
        }
    }

    /// Puts the runner that a task waits for into its status.
    fn explain_wait(&self, intent: &Intent, id: &EndpointId, status: &mut TaskStatus, now: Instant) {
        if !status.state.is_end()
            && let Some(why) = self.waits_for_runner(intent, id, now)
        {
            status.replace_message(why);
        }
    }

    /// Lists the runners that one of `tasks` needs in vain, the problems that runners report, and unreadable files.
    pub(crate) fn problems(&self, intent: &Intent, tasks: impl Iterator<Item = EndpointId>) -> Vec<Problem> {
        let mut problems = self.missing_runners(intent, tasks);
        problems.extend(self.runners.problems());
        problems.extend(self.ended_jobs.problem());
        problems.extend(self.older_sharers.problem());
        problems
    }

    /// Returns a problem for each runner that one of `tasks` needs, and that is not connected.
    fn missing_runners(&self, intent: &Intent, tasks: impl Iterator<Item = EndpointId>) -> Vec<Problem> {
        let me = self.view.me();
        let now = Instant::now();
        let Some(node) = intent
            .nodes
            .get(&me)
            .filter(|node| node.availability == Availability::Active)
        else {
            return Vec::new();
        };

        let mut needed: BTreeSet<RunnerName> = tasks.map(|id| self.acting_runner(&id)).collect();
        // A node without any runner gets no tasks, so no task reveals the problem. Name one runner that a
        // service uses.
        if needed.is_empty() && self.runners.all_missing(now) {
            let specs = intent.services.values().map(|service| &service.spec);
            let used_runners = specs.filter(|spec| spec.has_tasks()).map(|spec| spec.runner.clone());
            needed.extend(used_runners.min());
        }

        let host = &node.hostname;
        let mut problems = Vec::new();
        for runner in needed.iter().filter(|runner| self.runners.is_missing(runner, now)) {
            let name = runner_label(runner);
            let problem = Problem::new(
                format!("{name} does not run on {host}, so none of its tasks starts there"),
                missing_runner_hint(runner),
            );
            problems.push(
                problem
                    .and_remedy(format!("or netctl node pause {me}"))
                    .caused_by(Cause::Runner),
            );
        }
        problems
    }

    /// Records a runner's report, and publishes the task's rows if it changes them.
    pub(crate) fn record_report(
        &self,
        id: EndpointId,
        mut status: TaskStatus,
        rows: &RowPublisher<'_>,
    ) -> Result<(), ApiError> {
        self.check_known(&id)?;
        self.complete_run(&id, &mut status)?;
        self.store_status(&id, &status)?;

        let endpoint_saved = self.endpoints.table().record_status(&self.view.intent(), &id, &status);
        let intent = self.view.intent();
        let names_changed = self
            .endpoints
            .table()
            .record_names(&intent, self.view.me(), &id, &status);
        // A failure to save counts as a change, and is returned only at the end: an unhealthy task must lose its
        // traffic even if the disk is full.
        let endpoint_changed = matches!(endpoint_saved, Ok(true) | Err(_));
        if endpoint_changed || names_changed {
            rows.publish_now(&id);
            self.endpoints.notify_changed();
        }

        self.ended_jobs
            .record(&self.view.intent(), self.view.me(), &id, &status)
            .map_err(|e| ApiError::internal("storing the end of a task", e))?;
        endpoint_saved.map_err(|e| ApiError::internal("the endpoints on disk", e))?;
        Ok(())
    }

    /// Stores a task's status and its runner in memory. Wakes the subscribers unless the status is refused.
    fn store_status(&self, id: &EndpointId, status: &TaskStatus) -> Result<(), ApiError> {
        let runner = self.acting_runner(id);
        let history_limit = usize::try_from(self.view.intent().settings.task_history_limit).unwrap_or(usize::MAX);
        let mut recorded = Ok(());
        self.statuses.send_if_modified(|tasks| {
            tasks.assign(id, runner);
            recorded = tasks.record(id, status.clone(), history_limit);
            recorded.is_ok()
        });
        recorded
    }

    /// Checks a report's run, and adds the task's addresses and the slot that it stands in for.
    ///
    /// A run with too much text loses its log attributes. It is refused only if the rest is still too long.
    fn complete_run(&self, id: &EndpointId, status: &mut TaskStatus) -> Result<(), ApiError> {
        let intent = self.view.intent();
        // A leader of the previous release would refuse the key.
        if !model::format::is_finished(&intent.fields.cluster) {
            status.attempts_of_failing_start = None;
        }
        // A run describes a container, which only a service with `run` can have.
        let service = id.slot().and_then(|(name, _)| intent.services.get(&name));
        if service.is_none_or(|service| service.spec.run.is_none()) {
            status.run = None;
        }
        let Some(run) = &mut status.run else {
            return Ok(());
        };

        let text_bytes = run.service_id.len() + run.image.len() + run.container_id.len();
        let attributes = run.log_attributes.iter().map(|(key, value)| key.len() + value.len());
        if text_bytes + attributes.sum::<usize>() > MAX_RUN_TEXT {
            run.log_attributes.clear();
        }
        if !is_valid_run_id(&run.id) || text_bytes > MAX_RUN_TEXT {
            return Err(ApiError::new(
                Code::Invalid,
                format!(
                    "{id}: the run {:.32} has a bad id, or more than {MAX_RUN_TEXT} bytes of text",
                    run.id
                ),
                "use 25 characters of a-z0-9 as its id",
            ));
        }

        let endpoints = self.endpoints.table().group(id);
        let addresses = endpoints.into_values().filter_map(|endpoint| {
            let network = intent.networks.get(&endpoint.network)?;
            let offset = endpoint.offset;
            let both = [Some(IpAddr::V4(network.v4(offset))), network.v6(offset).map(IpAddr::V6)];
            Some((endpoint.network, both.into_iter().flatten().collect()))
        });
        run.addresses = addresses.collect();
        run.stands_for = service
            .zip(id.slot())
            .and_then(|(service, (_, slot))| replaced_slot(service, slot));
        Ok(())
    }

    /// Whether a task is running, according to its runner. Returns `None` if there is no report.
    pub fn is_running(&self, id: &EndpointId) -> Option<bool> {
        self.statuses
            .borrow()
            .get(id)
            .map(|status| status.state == TaskState::Running)
    }

    /// Returns the process id of a task, if its runner reports it as running.
    pub fn running_pid(&self, id: &EndpointId) -> Option<u32> {
        let statuses = self.statuses.borrow();
        statuses
            .get(id)
            .filter(|status| status.state == TaskState::Running)?
            .pid
    }

    /// Whether the slot has had a task on this node.
    pub(crate) fn has_run(&self, id: &EndpointId) -> bool {
        self.statuses.borrow().last_end(id).is_some()
    }

    /// Refuses an id that is not placed here, not attached, and not that of a task that is still stopping.
    fn check_known(&self, id: &EndpointId) -> Result<(), ApiError> {
        let attached = self.endpoints.table().get(id).is_some();
        if attached || is_placed_on(&self.view.intent(), self.view.me(), id) || self.is_running(id).is_some() {
            return Ok(());
        }
        let refusal = ApiError::new(
            Code::NotFound,
            format!("no task or endpoint {id} on this node"),
            "netctl task ls",
        );
        Err(refusal.because("not_placed_here").about("task", id))
    }

    /// The log paths that the runner reported for these tasks.
    pub(crate) fn log_paths(&self, from: BTreeMap<EndpointId, LogFrom>) -> Vec<LogSource> {
        let tasks = self.statuses.borrow();
        let mut sources = Vec::new();
        for (id, from) in from {
            let path = tasks.log(&id).map(PathBuf::from).or_else(|| self.ended_job_log(&id));
            sources.push(LogSource { id, from, path });
        }
        sources
    }

    fn ended_job_log(&self, id: &EndpointId) -> Option<PathBuf> {
        self.ended_jobs.get(&self.view.intent(), id)?.log.map(PathBuf::from)
    }
}

fn is_valid_run_id(id: &str) -> bool {
    id.len() == RUN_ID_LENGTH
        && id
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

/// The version of the specification that a slot should run, or 0 if its service is unknown.
fn slot_generation(intent: &Intent, id: &EndpointId) -> u64 {
    let Some((name, slot)) = id.slot() else { return 0 };
    intent.services.get(&name).map_or(0, |service| service.template(slot).1)
}

/// If `slot` is an extra one that a rolling update has added, returns the slot that it stands in for.
fn replaced_slot(service: &Service, slot: u32) -> Option<u32> {
    let rollout = service.rollout.as_ref()?;
    let position = rollout.surge.iter().position(|extra| extra == slot)?;
    let pending = model::intent::slots::union_all(rollout.pending.iter().map(|group| &group.slots));
    // Unless its number says which, the extra slots are paired with the pending ones in order.
    SlotSet::stands_for(slot).or_else(|| pending.iter().take(position + 1).last())
}

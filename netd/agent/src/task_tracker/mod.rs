//! Takes the runners' reports, and knows the state and the runner of each task on this node.

mod handover;
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::moves::Moves;
use handover::desired_runner;
use model::{
    ApiError, Code, EndpointId, Intent,
    api::{TaskState, TaskStatus},
    intent::Availability,
};
use netd_rpc::task_reports::{LogFrom, PastTasks};
use netd_sync::watch;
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
};

/// The pause after a write of the history is so many times its duration, up to the limit. A crash loses what waits.
const HISTORY_PAUSE_FACTOR: u32 = 4;
const HISTORY_PAUSE_LIMIT: Duration = Duration::from_secs(1);
/// The file lists every running task, so the pause is at least this long for each.
const HISTORY_PAUSE_PER_TASK: Duration = Duration::from_millis(1);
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
            let began = Instant::now();
            let history = changes.borrow_and_update().history();
            let for_size = HISTORY_PAUSE_PER_TASK * history.running.len() as u32;
            if history != saved {
                // Not in another thread, whose write could follow the wipe of a node that leaves.
                let written = tokio::task::block_in_place(|| history.save(state_dir));
                netd_config::failures::note(&format!("write {}", task_history_file::FILE), "df -h", &written);
                if written.is_ok() {
                    saved = history;
                } else {
                    changes.mark_changed();
                    tokio::time::sleep(HISTORY_PAUSE_LIMIT).await;
                }
            }
            tokio::time::sleep(
                (began.elapsed() * HISTORY_PAUSE_FACTOR)
                    .max(for_size)
                    .min(HISTORY_PAUSE_LIMIT),
            )
            .await;
        }
    }

    pub(crate) fn disk_problem(&self) -> Option<String> {
        self.ended_jobs.problem().or_else(|| self.older_sharers.problem())
    }

    /// The services that may have shared their files before this node ran release 0.5.
    pub fn older_sharers(&self, intent: &Intent) -> older_sharers::Services {
        self.older_sharers.services(intent)
    }

    /// The current and the ended tasks, for the managers. Marks `changes`, from [`Self::changes`], as seen.
    pub(crate) fn report(
        &self,
        changes: &mut watch::Receiver<LocalTasks>,
        intent: &Intent,
        now: Instant,
    ) -> (BTreeMap<EndpointId, TaskStatus>, PastTasks) {
        let me = self.view.me();
        // Forget the tasks of removed services.
        self.statuses.send_if_modified(|t| {
            t.prune(intent, me);
            false
        });
        let (mut current, past) = changes.borrow_and_update().report(intent, me);
        self.ended_jobs.follow(intent, me);
        let facts = self.view.facts();
        let mut moves = Moves::new(intent, &facts);
        for (id, status) in &mut current {
            match self.end_of(intent, id) {
                Some(end) => *status = end,
                None if self.explain_withheld(intent, &mut moves, id, status) => {}
                None => self.explain_wait(intent, id, status, now),
            }
        }
        (current, past)
    }

    /// Puts the runner that a task waits for into its status.
    fn explain_wait(&self, intent: &Intent, id: &EndpointId, status: &mut TaskStatus, now: Instant) {
        let reporter = self.statuses.borrow().runner(id).cloned();
        if status.state != TaskState::Accepted
            && reporter != desired_runner(intent, id)
            && self.slot_holder(id).is_none()
        {
            // The status is that of the former runner's task. The generation tells managers that a new one follows.
            let template = id
                .slot()
                .and_then(|(name, slot)| Some(intent.services.get(&name)?.template(slot)));
            *status = TaskStatus {
                generation: template.map_or(0, |(_, generation)| generation),
                ..TaskStatus::of(TaskState::Accepted)
            };
        }
        if !status.state.is_end()
            && let Some(why) = self.waits_for_runner(intent, id, now)
        {
            status.replace_message(why);
        }
    }

    /// One problem for each runner that is needed here but missing, those that the runners report, and lost ends.
    pub fn runner_problems(&self) -> Vec<String> {
        let intent = self.view.intent();
        let tasks = intent
            .tasks_on(self.view.me())
            .map(|(name, _, slot)| EndpointId::task(name, slot));
        let disk = Vec::from_iter(self.disk_problem());
        [self.missing_runners(&intent, tasks), self.runners.problems(), disk].concat()
    }

    pub(crate) fn missing_runners(&self, intent: &Intent, tasks: impl Iterator<Item = EndpointId>) -> Vec<String> {
        let me = self.view.me();
        let now = Instant::now();
        let Some(node) = intent.nodes.get(&me).filter(|n| n.availability == Availability::Active) else {
            return Vec::new();
        };
        let mut needed: BTreeSet<RunnerName> = tasks.map(|id| self.acting_runner(&id)).collect();
        // A node without any runner gets no tasks, so none would show the lack.
        if needed.is_empty() && self.runners.all_missing(now) {
            let specs = intent.services.values().map(|s| &s.spec);
            needed.extend(specs.filter(|s| s.has_tasks()).map(|s| s.runner.clone()).min());
        }
        let problem = |runner| {
            let name = runner_label(runner);
            let host = &node.hostname;
            let advice = missing_runner_hint(runner);
            format!(
                "{name} does not run on {host}, so none of its tasks starts there; {advice}, or netctl node pause {me}"
            )
        };
        needed
            .iter()
            .filter(|runner| self.runners.is_missing(runner, now))
            .map(problem)
            .collect()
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
        let runner = self.acting_runner(&id);
        let keep = usize::try_from(self.view.intent().settings.task_history_limit).unwrap_or(usize::MAX);
        let mut recorded = Ok(());
        self.statuses.send_if_modified(|t| {
            t.assign(&id, runner);
            recorded = t.record(&id, status.clone(), keep);
            recorded.is_ok()
        });
        recorded?;
        let changed = self.endpoints.table().record_status(&self.view.intent(), &id, &status);
        let intent = self.view.intent();
        let renamed = self
            .endpoints
            .table()
            .record_names(&intent, self.view.me(), &id, &status);
        // An unhealthy task must lose its traffic even if the disk is full.
        if !matches!(changed, Ok(false)) || renamed {
            rows.publish_now(&id);
            self.endpoints.notify_changed();
        }
        self.ended_jobs
            .record(&self.view.intent(), self.view.me(), &id, &status)
            .map_err(|e| ApiError::internal("storing the end of a task", e))?;
        changed
            .map(drop)
            .map_err(|e| ApiError::internal("the endpoints on disk", e))
    }

    /// Checks a report's run, and adds the task's addresses.
    fn complete_run(&self, id: &EndpointId, status: &mut TaskStatus) -> Result<(), ApiError> {
        let intent = self.view.intent();
        // A run describes a container, which only a service with `run` can have.
        let service = id.slot().and_then(|(name, _)| intent.services.get(&name));
        status
            .run
            .take_if(|_| service.is_none_or(|service| service.spec.run.is_none()));
        let Some(run) = &mut status.run else {
            return Ok(());
        };
        let is_id = run.id.len() == 25 && run.id.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
        let text = run.service_id.len() + run.image.len() + run.container_id.len();
        let attributes = run.log_attributes.iter().map(|(key, value)| key.len() + value.len());
        if text + attributes.sum::<usize>() > MAX_RUN_TEXT {
            run.log_attributes.clear();
        }
        if !is_id || text > MAX_RUN_TEXT {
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
        run.stands_for = service.zip(id.slot()).and_then(|(service, (_, slot))| {
            let rollout = service.rollout.as_ref()?;
            let nth = rollout.surge.iter().position(|extra| extra == slot)?;
            let pending = cluster::placement::slots::all(rollout.pending.iter().map(|group| &group.slots));
            model::intent::SlotSet::stands_for(slot).or_else(|| pending.iter().take(nth + 1).last())
        });
        Ok(())
    }

    /// Whether a task is running, according to its runner.
    pub fn is_running(&self, id: &EndpointId) -> Option<bool> {
        self.statuses.borrow().get(id).map(|t| t.state == TaskState::Running)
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
    pub(crate) fn log_paths(&self, from: BTreeMap<EndpointId, LogFrom>) -> Vec<(EndpointId, LogFrom, Option<PathBuf>)> {
        let tasks = self.statuses.borrow();
        let of_job = |id: &EndpointId| self.ended_jobs.get(&self.view.intent(), id)?.log.map(PathBuf::from);
        let path = |id: &EndpointId| tasks.log(id).map(PathBuf::from).or_else(|| of_job(id));
        from.into_iter()
            .map(|(id, from)| {
                let path = path(&id);
                (id, from, path)
            })
            .collect()
    }
}
